package limiter

import (
	"context"
	"iter"
	"time"
)

// task is a goroutine of a simulated process, implemented as a coroutine. A task runs production
// code. While a task runs, the rest of the simulation is suspended. Once the task waits, the
// simulation continues, and resumes the task when the awaited timeout or signal arrives.
type task struct {
	node       *simNode
	run        func()
	index      int // the task's index in simNode.tasks
	resume     func() (waitCondition, bool)
	stop       func()
	yield      func(waitCondition) bool
	waitingFor waitCondition
	waitSeq    int // waitSeq identifies the task's current wait, so that a wakeup meant for an earlier wait is ignored.
	wokenBy    wakeReason
}

// waitCondition is what a task waits for.
type waitCondition struct {
	ctx           context.Context
	timeout       time.Duration // measured on the simulated node's clock
	first, second <-chan struct{}
}

// listener is a task that waits for a response from the cluster.
type listener struct {
	task    *task
	waitSeq int
}

type processKilled struct{}

// spawn starts a task in the node's process.
func (n *simNode) spawn(run func()) { n.resumeTask(n.newTask(run), wokenByTimeout) }

// newTask returns a task that will call run. It reuses the goroutine of a finished task if there is
// one.
func (n *simNode) newTask(run func()) *task {
	var t *task
	if last := len(n.sim.idleTasks) - 1; last >= 0 {
		t = n.sim.idleTasks[last]
		n.sim.idleTasks = n.sim.idleTasks[:last]
	} else {
		t = &task{}
		t.resume, t.stop = iter.Pull(func(yield func(waitCondition) bool) {
			t.yield = yield
			defer func() {
				if r := recover(); r != nil && r != any(processKilled{}) {
					panic(r)
				}
			}()
			for again := true; again; again = yield(waitCondition{}) {
				t.run()
			}
		})
	}
	t.node, t.run, t.index = n, run, len(n.tasks)
	n.tasks = append(n.tasks, t)
	return t
}

// wait is the simulation's substitute for Client.wait. It suspends the node's running task until
// the task is woken, and returns the reason.
func (n *simNode) wait(ctx context.Context, d time.Duration, first, second <-chan struct{}) wakeReason {
	t := n.running
	if !t.yield(waitCondition{ctx, d, first, second}) {
		panic(processKilled{}) // the process was killed
	}
	return t.wokenBy
}

// sleep suspends the running task for d.
func (n *simNode) sleep(d time.Duration) { n.wait(context.Background(), d, nil, nil) }

// resumeTask runs a task until it waits again or finishes.
func (n *simNode) resumeTask(t *task, reason wakeReason) {
	t.wokenBy = reason
	t.waitSeq++
	n.running = t
	t.waitingFor, _ = t.resume()
	n.running = nil
	n.mainTaskHasRun = n.mainTaskHasRun || t == n.main
	if t.waitingFor.ctx == nil { // the task has finished
		last := n.tasks[len(n.tasks)-1]
		n.tasks[t.index], last.index = last, t.index
		n.tasks = n.tasks[:len(n.tasks)-1]
		n.sim.idleTasks = append(n.sim.idleTasks, t)
		if t == n.main {
			n.main = nil
		}
		return
	}
	waitSeq := t.waitSeq
	n.sim.schedule(time.Duration(float64(max(0, t.waitingFor.timeout))/n.clockRate)+1, n, func() {
		if t.waitSeq == waitSeq {
			n.resumeTask(t, wokenByTimeout)
		}
	})
	if t != n.main && t.waitingFor.first != nil {
		n.listeners = append(n.listeners, listener{t, waitSeq})
	}
}

// isSignaled reports whether the wait has ended before its timeout, and why.
func (w *waitCondition) isSignaled() (reason wakeReason, signaled bool) {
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

// wakeSignaledTasks resumes tasks whose channels have been signaled, until no such task is left.
// The tasks in n.listeners are checked only after the main task (Client.Run) has run, because only
// the main task signals their channels.
func (n *simNode) wakeSignaledTasks() {
	for n.main != nil {
		if reason, signaled := n.main.waitingFor.isSignaled(); signaled {
			n.resumeTask(n.main, reason)
		}
		if !n.mainTaskHasRun {
			return
		}
		n.mainTaskHasRun = false
		waiting := n.listeners
		n.listeners = n.spareListeners[:0]
		for _, l := range waiting {
			if l.waitSeq != l.task.waitSeq {
				continue // the wait has already timed out
			}
			if reason, signaled := l.task.waitingFor.isSignaled(); signaled {
				n.resumeTask(l.task, reason)
			} else {
				n.listeners = append(n.listeners, l)
			}
		}
		clear(waiting)
		n.spareListeners = waiting
	}
}

// killTasks stops all of the node's tasks, wherever they are waiting.
func (n *simNode) killTasks() {
	for _, t := range n.tasks {
		t.stop()
	}
	n.tasks, n.listeners, n.running, n.main = nil, nil, nil, nil
}
