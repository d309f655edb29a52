package limiter

import (
	"context"
	"iter"
	"time"
)

// task is a goroutine of a simulated process: the product's code, which runs alone in
// the world until it waits. Then the world goes on, and has it go on when its time or
// its signal has come.
type task struct {
	node   *simNode
	run    func()
	place  int // in the node's tasks
	resume func() (wish, bool)
	stop   func()
	yield  func(wish) bool
	wish   wish
	turn   int // counts its waits, so that the end of one is not taken for another's
	by     wakeReason
}

// wish is what a task waits for.
type wish struct {
	ctx           context.Context
	d             time.Duration // by the node's clock
	first, second <-chan struct{}
}

// listener is a call that waits for an answer of the group.
type listener struct {
	task *task
	turn int
}

type killed struct{}

// spawn starts a task of the node's process.
func (n *simNode) spawn(run func()) { n.proceed(n.newTask(run), wokenByTimeout) }

// newTask makes one; goroutines of earlier ones are used again.
func (n *simNode) newTask(run func()) *task {
	var t *task
	if last := len(n.w.idle) - 1; last >= 0 {
		t = n.w.idle[last]
		n.w.idle = n.w.idle[:last]
	} else {
		t = &task{}
		t.resume, t.stop = iter.Pull(func(yield func(wish) bool) {
			t.yield = yield
			defer func() {
				if r := recover(); r != nil && r != any(killed{}) {
					panic(r)
				}
			}()
			for again := true; again; again = yield(wish{}) {
				t.run()
			}
		})
	}
	t.node, t.run, t.place = n, run, len(n.tasks)
	n.tasks = append(n.tasks, t)
	return t
}

// wait is the Client's in a simulated process.
func (n *simNode) wait(ctx context.Context, d time.Duration, first, second <-chan struct{}) wakeReason {
	t := n.running
	if !t.yield(wish{ctx, d, first, second}) {
		panic(killed{}) // with its process
	}
	return t.by
}

// sleep is for a task that only waits for time.
func (n *simNode) sleep(d time.Duration) { n.wait(context.Background(), d, nil, nil) }

// proceed has a task go on until it waits again.
func (n *simNode) proceed(t *task, by wakeReason) {
	t.by = by
	t.turn++
	n.running = t
	t.wish, _ = t.resume()
	n.running = nil
	n.answered = n.answered || t == n.main
	if t.wish.ctx == nil { // it is over
		last := n.tasks[len(n.tasks)-1]
		n.tasks[t.place], last.place = last, t.place
		n.tasks = n.tasks[:len(n.tasks)-1]
		n.w.idle = append(n.w.idle, t)
		if t == n.main {
			n.main = nil
		}
		return
	}
	turn := t.turn
	n.w.after(time.Duration(float64(max(0, t.wish.d))/n.rate)+1, n, func() {
		if t.turn == turn {
			n.proceed(t, wokenByTimeout)
		}
	})
	if t != n.main && t.wish.first != nil {
		n.listeners = append(n.listeners, listener{t, turn})
	}
}

// signalled reports whether a wait is over before its time.
func (w *wish) signalled() (by wakeReason, over bool) {
	select {
	case <-w.first:
		return wokenByFirst, true
	default:
	}
	select {
	case <-w.second:
		return wokenBySecond, true
	default:
	}
	return wokenByTimeout, w.ctx.Err() != nil
}

// wake lets those go on whose signal has come, until nobody's has. What calls wait for
// comes from Run alone, which is the node's main task.
func (n *simNode) wake() {
	for n.main != nil {
		if by, over := n.main.wish.signalled(); over {
			n.proceed(n.main, by)
		}
		if !n.answered {
			return
		}
		n.answered = false
		waiting := n.listeners
		n.listeners = n.spare[:0]
		for _, l := range waiting {
			if l.turn != l.task.turn {
				continue // its time was up
			}
			if by, over := l.task.wish.signalled(); over {
				n.proceed(l.task, by)
			} else {
				n.listeners = append(n.listeners, l)
			}
		}
		clear(waiting)
		n.spare = waiting
	}
}

// kill ends all tasks, wherever they are.
func (n *simNode) kill() {
	for _, t := range n.tasks {
		t.stop()
	}
	n.tasks, n.listeners, n.running, n.main = nil, nil, nil, nil
}
