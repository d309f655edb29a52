package body

import (
	"fmt"
	"os"
	"sync"
)

const heldInMemory = 64 << 10 // how many bytes of answers a batch holds back without a file

// Answers hold the answers to a batch until its client reads them. Most clients send all of a body
// first, and some proxies stop sending the body once an answer begins. So answering begins when the
// body has ended, when the client has asked for it, or when the client seems to wait, as it has
// sent nothing for a while. From then on, reading and sending do not wait for each other.
//
// The newest answers are in memory. What does not fit there goes to a file. One goroutine calls
// Put, and another one Take.
type Answers struct {
	// mu guards what follows. It is held during file access, too, as whoever waits for it needs
	// the file.
	mu       sync.Mutex
	changed  sync.Cond // of mu
	spill    *Spill
	account  string
	file     *os.File // made when it is first needed
	size     int64    // of file
	from, to int64    // the part of file that has not been taken yet
	memory   []byte   // the answers that follow those in file
	begun    bool     // answers may be taken
	waited   bool     // the client has sent nothing for a while, so they may be taken, too
	ended    bool     // there will be no more answers, or nobody will take them any more
	err      error    // why they ended, if not regularly
}

// NewAnswers returns the answers to an account's batch. If begun is set, they may be sent at once.
func NewAnswers(s *Spill, account string, begun bool) *Answers {
	a := &Answers{spill: s, account: account, begun: begun}
	a.changed.L = &a.mu
	return a
}

// Waited says whether the client has sent nothing for so long that it seems to wait for answers.
func (a *Answers) Waited(long bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.waited = long
	a.changed.Broadcast()
}

// Put adds a copy of text. If there is no room, it first waits for the client to read. It reports
// false after End.
func (a *Answers) Put(text []byte) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	for !a.ended && len(a.memory) > 0 && len(a.memory)+len(text) > heldInMemory {
		if stored := a.storeLocked(); stored {
			break
		}
		a.begun = true
		a.changed.Broadcast()
		a.changed.Wait()
	}
	a.memory = append(a.memory, text...)
	a.changed.Broadcast()
	return !a.ended
}

// storeLocked moves what is in memory to the file. It reports false if that is not possible.
func (a *Answers) storeLocked() bool {
	if a.from == a.to {
		a.from, a.to = 0, 0
	}
	end := a.to + int64(len(a.memory))
	if !a.spill.take(a.account, a.size, end) {
		return false
	}
	a.size = max(a.size, end)
	if a.file == nil {
		var err error
		if a.file, err = a.spill.create(); err != nil {
			return false
		}
	}
	if _, err := a.file.WriteAt(a.memory, a.to); err != nil {
		return false
	}
	a.to, a.memory = end, a.memory[:0]
	return true
}

// Take waits for answers that may be sent, and returns some of them. It uses the memory of buffer
// again. If it returns nothing, there are no more answers, and the error says why, unless this is
// the regular end.
func (a *Answers) Take(buffer []byte) ([]byte, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for !a.ended && !a.readyLocked() {
		a.changed.Wait()
	}
	a.begun = true
	defer a.changed.Broadcast()
	if a.from == a.to {
		taken := a.memory
		a.memory = buffer[:0]
		if len(taken) == 0 {
			return nil, a.err
		}
		return taken, nil
	}
	taken := append(buffer[:0], make([]byte, min(a.to-a.from, heldInMemory))...)
	if _, err := a.file.ReadAt(taken, a.from); err != nil {
		return nil, fmt.Errorf("read answers that were held back: %w", err)
	}
	a.from += int64(len(taken))
	return taken, nil
}

// readyLocked reports whether there are answers that may be sent.
func (a *Answers) readyLocked() bool {
	some := len(a.memory) > 0 || a.from < a.to
	return some && (a.begun || a.waited)
}

// End says that there will be no more answers or, with an error, that nobody takes them any more.
// Only the first call counts.
func (a *Answers) End(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.ended {
		a.ended, a.err = true, err
	}
	a.changed.Broadcast()
}

// Close gives back the disk space of the answers. It is called when nobody uses them any more.
func (a *Answers) Close() {
	a.spill.shares.Release(a.account, a.size)
	if a.file != nil {
		_ = a.file.Close() // the file has no name, and is gone with this
	}
}
