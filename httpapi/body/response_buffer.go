package body

import (
	"fmt"
	"os"
	"sync"
)

const maxResponseMemory = 64 << 10 // how many bytes of answers a batch holds back without a file

// ResponseBuffer hold the answers to a batch until its client reads them. Most clients send all of a body
// first, and some proxies stop sending the body once an answer begins. So answering begins when the
// body has ended, when the client has asked for it, or when the client seems to wait, as it has
// sent nothing for a while. From then on, reading and sending do not wait for each other.
//
// The newest answers are in memory. What does not fit there goes to a file. One goroutine calls
// Put, and another one Take.
type ResponseBuffer struct {
	// mu guards what follows. It is held during file access, too, as whoever waits for it needs
	// the file.
	mu                      sync.Mutex
	changed                 sync.Cond // of mu
	spill                   *Spill
	account                 string
	file                    *os.File // made when it is first needed
	fileSize                int64    // of file
	readOffset, writeOffset int64    // the part of file that has not been taken yet
	memory                  []byte   // the answers that follow those in file
	sendingStarted          bool     // answers may be taken
	clientIdle              bool     // the client has sent nothing for a while, so they may be taken, too
	finished                bool     // there will be no more answers, or nobody will take them any more
	err                     error    // why they ended, if not regularly
}

// NewResponseBuffer returns the answers to an account's batch. If begun is set, they may be sent at once.
func NewResponseBuffer(s *Spill, account string, sendImmediately bool) *ResponseBuffer {
	b := &ResponseBuffer{spill: s, account: account, sendingStarted: sendImmediately}
	b.changed.L = &b.mu
	return b
}

// SetClientIdle says whether the client has sent nothing for so long that it seems to wait for answers.
func (b *ResponseBuffer) SetClientIdle(idle bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.clientIdle = idle
	b.changed.Broadcast()
}

// Append adds a copy of text. If there is no room, it first waits for the client to read. It reports
// false after End.
func (b *ResponseBuffer) Append(data []byte) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	for !b.finished && len(b.memory) > 0 && len(b.memory)+len(data) > maxResponseMemory {
		if spilled := b.spillLocked(); spilled {
			break
		}
		b.sendingStarted = true
		b.changed.Broadcast()
		b.changed.Wait()
	}
	b.memory = append(b.memory, data...)
	b.changed.Broadcast()
	return !b.finished
}

// spillLocked moves what is in memory to the file. It reports false if that is not possible.
func (b *ResponseBuffer) spillLocked() bool {
	if b.readOffset == b.writeOffset {
		b.readOffset, b.writeOffset = 0, 0
	}
	end := b.writeOffset + int64(len(b.memory))
	if !b.spill.reserveGrowth(b.account, b.fileSize, end) {
		return false
	}
	b.fileSize = max(b.fileSize, end)
	if b.file == nil {
		var err error
		if b.file, err = b.spill.createTempFile(); err != nil {
			return false
		}
	}
	if _, err := b.file.WriteAt(b.memory, b.writeOffset); err != nil {
		return false
	}
	b.writeOffset, b.memory = end, b.memory[:0]
	return true
}

// Next waits for answers that may be sent, and returns some of them. It uses the memory of buffer
// again. If it returns nothing, there are no more answers, and the error says why, unless this is
// the regular end.
func (b *ResponseBuffer) Next(buffer []byte) ([]byte, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for !b.finished && !b.canSendLocked() {
		b.changed.Wait()
	}
	b.sendingStarted = true
	defer b.changed.Broadcast()
	if b.readOffset == b.writeOffset {
		chunk := b.memory
		b.memory = buffer[:0]
		if len(chunk) == 0 {
			return nil, b.err
		}
		return chunk, nil
	}
	chunk := append(buffer[:0], make([]byte, min(b.writeOffset-b.readOffset, maxResponseMemory))...)
	if _, err := b.file.ReadAt(chunk, b.readOffset); err != nil {
		return nil, fmt.Errorf("read answers that were held back: %w", err)
	}
	b.readOffset += int64(len(chunk))
	return chunk, nil
}

// canSendLocked reports whether there are answers that may be sent.
func (b *ResponseBuffer) canSendLocked() bool {
	hasData := len(b.memory) > 0 || b.readOffset < b.writeOffset
	return hasData && (b.sendingStarted || b.clientIdle)
}

// Finish says that there will be no more answers or, with an error, that nobody takes them any more.
// Only the first call counts.
func (b *ResponseBuffer) Finish(err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.finished {
		b.finished, b.err = true, err
	}
	b.changed.Broadcast()
}

// Close gives back the disk space of the answers. It is called when nobody uses them any more.
func (b *ResponseBuffer) Close() {
	b.spill.diskSpace.Release(b.account, b.fileSize)
	if b.file != nil {
		_ = b.file.Close() // the file has no name, and is gone with this
	}
}
