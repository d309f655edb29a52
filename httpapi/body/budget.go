// Package body bounds the memory for bodies: Budget does so for those of requests, Lines for
// streams, and Answers for what clients do not read yet.
package body

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"forebay/httpapi/problem"
	"forebay/raftstate/fairshare"
)

const (
	initialBufferSize   = 4 << 10  // most bodies fit into it
	maxPooledBufferSize = 64 << 10 // larger buffers are kept apart, as few bodies need them

	reserveTimeout = 10 * time.Second
)

// MemoryFactor is how often a message is in memory while it is appended: decoded, and as a record of the
// log.
const MemoryFactor = 2

// Budget reads request bodies, and bounds the memory that all of them take together with the
// messages that are made of them. Memory is counted before it is taken, and shared by account. Only
// the first, small buffer of a body is not counted: net/http has as much for each connection. A
// large body that finds no room goes to a file as it arrives, and waits there. (To leave the body
// with its sender would cost more than it saves: the kernel holds 100 KiB of each connection that
// nobody reads, and when it runs short of memory it drops what arrives, until senders try again
// only once a minute.)
type Budget struct {
	Spill *Spill // if it is nil, a body that finds no room is refused

	maxBodySize  atomic.Int64   // of one body, in bytes
	memory       fairshare.Pool // bytes
	smallBuffers sync.Pool      // of *Buffer, with up to maxPooledBufferSize bytes
	largeBuffers sync.Pool      // of *[]byte, the memory of larger buffers
}

// largeBodySuffix marks the holder of an account's large bodies: they must not keep out its small ones.
const largeBodySuffix = "\x00"

// Buffer holds a body. It belongs to the caller of Read until Put.
type Buffer struct {
	// Bytes is the body, which is complete after Keep: until then its beginning may be in a file.
	Bytes []byte

	owner              string // whom all of this memory counts for
	reservedForBody    int64
	reservedForMessage int64           // counted for the message that will be made of the body
	spilled            spilledBody     // the beginning of the body, if there was no room for it
	clientCtx          context.Context // ends when the client hangs up
}

// Reservation is memory that counts for its holder until Release.
type Reservation struct {
	Bytes int64
	Owner string
}

func (b *Buffer) size() int64 { return b.spilled.size + int64(len(b.Bytes)) }

func (b *Budget) SetLimits(maxBodySize, totalSize int64) {
	b.maxBodySize.Store(maxBodySize)
	b.memory.SetSize(totalSize)
}

func (b *Budget) InUse() int64 { return b.memory.Used() }

// Read reads the whole body of r. The buffer must be given back with Put when nothing points into
// it any more.
func (b *Budget) Read(r *http.Request, owner string) (*Buffer, *problem.Problem) {
	limit := b.maxBodySize.Load()
	if r.ContentLength > limit {
		return nil, withCloseConn(tooLargeProblem(limit)) // rather than reading what is announced
	}
	preallocate := b.Spill != nil && r.ContentLength > initialBufferSize
	buf := b.newBuffer(r.ContentLength, owner, preallocate)
	buf.clientCtx = r.Context()
	for {
		if ok := b.ensureCapacity(buf, limit, preallocate); !ok {
			b.Put(buf)
			return nil, OverloadedProblem()
		}
		n, err := r.Body.Read(buf.Bytes[len(buf.Bytes):cap(buf.Bytes)])
		buf.Bytes = buf.Bytes[:len(buf.Bytes)+n]
		switch {
		case buf.size() > limit:
			b.Put(buf)
			return nil, withCloseConn(tooLargeProblem(limit))
		case errors.Is(err, io.EOF):
			return buf, nil
		case err != nil:
			b.Put(buf)
			return nil, ReadErrorProblem(err)
		}
	}
}

// ensureCapacity sees to it that more can be read into the buffer: it grows, or goes to a file. One that
// was to get its memory at once does not grow. preemptFor reports false if there is room nowhere.
func (b *Budget) ensureCapacity(buf *Buffer, limit int64, preallocate bool) bool {
	if len(buf.Bytes) < cap(buf.Bytes) {
		return true
	}
	if !preallocate {
		if grown := b.growBuffer(buf, limit); grown {
			return true
		}
	}
	return b.spillToDisk(buf)
}

// newBuffer returns a Buffer for a body of this size, which is negative if it is unknown. If atOnce is
// set and there is room, the Buffer has memory for the whole body from the beginning.
func (b *Budget) newBuffer(size int64, owner string, preallocate bool) *Buffer {
	if size < 0 || size > initialBufferSize {
		owner += largeBodySuffix
	}
	bodyCap := size + 1 // one byte more, to see the end of the body
	messageSize := MemoryFactor * size
	if preallocate && b.memory.TryAcquire(owner, bodyCap+messageSize) {
		return &Buffer{Bytes: b.allocate(bodyCap)[:0], owner: owner, reservedForBody: bodyCap, reservedForMessage: messageSize}
	}
	buf, _ := b.smallBuffers.Get().(*Buffer)
	if buf == nil {
		buf = &Buffer{Bytes: make([]byte, 0, initialBufferSize)}
	}
	buf.owner = owner
	return buf
}

// allocate returns memory that may have been used before: clearing new memory costs as much as reading
// a body.
func (b *Budget) allocate(size int64) []byte {
	pooled, _ := b.largeBuffers.Get().(*[]byte)
	// Only size is counted, so it must not be much larger.
	if pooled != nil && int64(cap(*pooled)) >= size && int64(cap(*pooled)) <= 2*size {
		return (*pooled)[:size]
	}
	return make([]byte, size)
}

// growBuffer doubles the buffer, up to one byte over the limit. It reports false if there is no room for
// that.
func (b *Budget) growBuffer(buf *Buffer, limit int64) bool {
	size := max(min(2*int64(cap(buf.Bytes)), limit+1), int64(cap(buf.Bytes))+1)
	if buf.spilled.size > 0 || !b.memory.TryAcquire(buf.owner, size-buf.reservedForBody) {
		return false
	}
	buf.reservedForBody = size
	buf.Bytes = append(make([]byte, 0, size), buf.Bytes...)
	return true
}

// spillToDisk moves what has arrived of a body to a file, and gives back the memory. It reports false if
// it cannot.
func (b *Budget) spillToDisk(buf *Buffer) bool {
	if b.Spill == nil || !b.Spill.appendBody(&buf.spilled, buf.owner, buf.Bytes) {
		return false
	}
	b.memory.Release(buf.owner, buf.reservedForBody+buf.reservedForMessage)
	buf.reservedForBody, buf.reservedForMessage = 0, 0
	buf.Bytes = buf.Bytes[:0]
	if cap(buf.Bytes) > initialBufferSize {
		buf.Bytes = make([]byte, 0, initialBufferSize)
	}
	return true
}

// ReserveMessage counts the memory of the message that will be made of the body, until Release. A large body
// waits for room, if necessary in a file, and is in memory afterwards. Keep reports false if there
// is no room for a small body, or in the file for a large one, if the client hangs up, or if stop
// ends.
func (b *Budget) ReserveMessage(stopCtx context.Context, buf *Buffer) (reservation Reservation, ok bool) {
	size := buf.size()
	reservation = Reservation{MemoryFactor * size, buf.owner}
	if reservation.Bytes <= buf.reservedForMessage {
		buf.reservedForMessage -= reservation.Bytes
		return reservation, true
	}
	if buf.spilled.size == 0 && b.memory.TryAcquire(buf.owner, reservation.Bytes) {
		return reservation, true
	}
	if size <= initialBufferSize {
		return Reservation{}, false
	}
	if spilled := b.spillToDisk(buf); !spilled {
		return Reservation{}, false
	}
	waitCtx, cancel := context.WithCancel(buf.clientCtx)
	defer cancel()
	defer context.AfterFunc(stopCtx, cancel)()
	if err := b.memory.Acquire(waitCtx, buf.owner, size+reservation.Bytes); err != nil {
		return Reservation{}, false
	}
	buf.reservedForBody, buf.Bytes = size, b.allocate(size)
	if err := b.Spill.readBody(&buf.spilled, buf.Bytes); err != nil {
		b.Release(reservation)
		return Reservation{}, false
	}
	return reservation, true
}

// Reserve waits until there is room for something other than a body, such as a line of a batch. It
// reports false if there is none in time.
func (b *Budget) Reserve(ctx context.Context, r Reservation) bool {
	if b.memory.TryAcquire(r.Owner, r.Bytes) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, reserveTimeout)
	defer cancel()
	return b.memory.Acquire(ctx, r.Owner, r.Bytes) == nil
}

func (b *Budget) Release(r Reservation) { b.memory.Release(r.Owner, r.Bytes) }

// Put takes the buffer back. The caller must not use it any more.
func (b *Budget) Put(buf *Buffer) {
	b.memory.Release(buf.owner, buf.reservedForBody+buf.reservedForMessage)
	b.Spill.removeBody(&buf.spilled)
	if cap(buf.Bytes) <= maxPooledBufferSize {
		*buf = Buffer{Bytes: buf.Bytes[:0]}
		b.smallBuffers.Put(buf)
	} else {
		b.largeBuffers.Put(&buf.Bytes)
	}
}

func OverloadedProblem() *problem.Problem {
	const detail = "The appliance holds as many request bodies as it can."
	return withCloseConn(problem.New(problem.Overloaded, detail).WithRetryAfter(time.Second))
}

func ReadErrorProblem(err error) *problem.Problem {
	p := problem.New(problem.Malformed, "The body did not arrive whole.")
	if errors.Is(err, os.ErrDeadlineExceeded) {
		p = problem.New(problem.RequestTimeout, "The body did not arrive in time.")
	}
	p.Cause = err
	return withCloseConn(p)
}

func tooLargeProblem(limit int64) *problem.Problem {
	return problem.New(problem.TooLarge, "A message may have at most "+strconv.FormatInt(limit, 10)+
		" bytes (the operator's setting http.max_body_bytes). To send a larger file with an "+
		"e-mail, give its address in attachments[].url: it is fetched when the e-mail is sent.")
}

func withCloseConn(p *problem.Problem) *problem.Problem {
	p.CloseConn = true
	return p
}
