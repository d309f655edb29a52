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
	firstBuffer  = 4 << 10  // most bodies fit into it
	largestReuse = 64 << 10 // larger buffers are kept apart, as few bodies need them

	reserveTimeout = 10 * time.Second
)

// Copies is how often a message is in memory while it is appended: decoded, and as a record of the
// log.
const Copies = 2

// Budget reads request bodies, and bounds the memory that all of them take together with the
// messages that are made of them. Memory is counted before it is taken, and shared by account. Only
// the first, small buffer of a body is not counted: net/http has as much for each connection. A
// large body that finds no room goes to a file as it arrives, and waits there. (To leave the body
// with its sender would cost more than it saves: the kernel holds 100 KiB of each connection that
// nobody reads, and when it runs short of memory it drops what arrives, until senders try again
// only once a minute.)
type Budget struct {
	Spill *Spill // if it is nil, a body that finds no room is refused

	limit  atomic.Int64   // of one body, in bytes
	shares fairshare.Pool // bytes
	pool   sync.Pool      // of *Buffer, with up to largestReuse bytes
	large  sync.Pool      // of *[]byte, the memory of larger buffers
}

// largeBodies marks the holder of an account's large bodies: they must not keep out its small ones.
const largeBodies = "\x00"

// Buffer holds a body. It belongs to the caller of Read until Put.
type Buffer struct {
	// B is the body, which is complete after Keep: until then its beginning may be in a file.
	B []byte

	holder  string // whom all of this memory counts for
	counted int64
	ahead   int64           // counted for the message that will be made of the body
	spilled spilled         // the beginning of the body, if there was no room for it
	client  context.Context // ends when the client hangs up
}

// Held is memory that counts for its holder until Release.
type Held struct {
	Bytes  int64
	Holder string
}

func (b *Buffer) size() int64 { return b.spilled.size + int64(len(b.B)) }

func (b *Budget) Set(limit, total int64) {
	b.limit.Store(limit)
	b.shares.SetSize(total)
}

func (b *Budget) InUse() int64 { return b.shares.Used() }

// Read reads the whole body of r. The buffer must be given back with Put when nothing points into
// it any more.
func (b *Budget) Read(r *http.Request, holder string) (*Buffer, *problem.Problem) {
	limit := b.limit.Load()
	if r.ContentLength > limit {
		return nil, closing(tooLarge(limit)) // rather than reading what is announced
	}
	atOnce := b.Spill != nil && r.ContentLength > firstBuffer
	buf := b.buffer(r.ContentLength, holder, atOnce)
	buf.client = r.Context()
	for {
		if made := b.makeRoom(buf, limit, atOnce); !made {
			b.Put(buf)
			return nil, Full()
		}
		n, err := r.Body.Read(buf.B[len(buf.B):cap(buf.B)])
		buf.B = buf.B[:len(buf.B)+n]
		switch {
		case buf.size() > limit:
			b.Put(buf)
			return nil, closing(tooLarge(limit))
		case errors.Is(err, io.EOF):
			return buf, nil
		case err != nil:
			b.Put(buf)
			return nil, Broken(err)
		}
	}
}

// makeRoom sees to it that more can be read into the buffer: it grows, or goes to a file. One that
// was to get its memory at once does not grow. makeRoom reports false if there is room nowhere.
func (b *Budget) makeRoom(buf *Buffer, limit int64, atOnce bool) bool {
	if len(buf.B) < cap(buf.B) {
		return true
	}
	if !atOnce {
		if grown := b.grow(buf, limit); grown {
			return true
		}
	}
	return b.spill(buf)
}

// buffer returns a Buffer for a body of this size, which is negative if it is unknown. If atOnce is
// set and there is room, the Buffer has memory for the whole body from the beginning.
func (b *Budget) buffer(size int64, holder string, atOnce bool) *Buffer {
	if size < 0 || size > firstBuffer {
		holder += largeBodies
	}
	whole := size + 1 // one byte more, to see the end of the body
	ahead := Copies * size
	if atOnce && b.shares.TryAcquire(holder, whole+ahead) {
		return &Buffer{B: b.room(whole)[:0], holder: holder, counted: whole, ahead: ahead}
	}
	buf, _ := b.pool.Get().(*Buffer)
	if buf == nil {
		buf = &Buffer{B: make([]byte, 0, firstBuffer)}
	}
	buf.holder = holder
	return buf
}

// room returns memory that may have been used before: clearing new memory costs as much as reading
// a body.
func (b *Budget) room(size int64) []byte {
	old, _ := b.large.Get().(*[]byte)
	// Only size is counted, so it must not be much larger.
	if old != nil && int64(cap(*old)) >= size && int64(cap(*old)) <= 2*size {
		return (*old)[:size]
	}
	return make([]byte, size)
}

// grow doubles the buffer, up to one byte over the limit. It reports false if there is no room for
// that.
func (b *Budget) grow(buf *Buffer, limit int64) bool {
	size := max(min(2*int64(cap(buf.B)), limit+1), int64(cap(buf.B))+1)
	if buf.spilled.size > 0 || !b.shares.TryAcquire(buf.holder, size-buf.counted) {
		return false
	}
	buf.counted = size
	buf.B = append(make([]byte, 0, size), buf.B...)
	return true
}

// spill moves what has arrived of a body to a file, and gives back the memory. It reports false if
// it cannot.
func (b *Budget) spill(buf *Buffer) bool {
	if b.Spill == nil || !b.Spill.add(&buf.spilled, buf.holder, buf.B) {
		return false
	}
	b.shares.Release(buf.holder, buf.counted+buf.ahead)
	buf.counted, buf.ahead = 0, 0
	buf.B = buf.B[:0]
	if cap(buf.B) > firstBuffer {
		buf.B = make([]byte, 0, firstBuffer)
	}
	return true
}

// Keep counts the memory of the message that will be made of the body, until Release. A large body
// waits for room, if necessary in a file, and is in memory afterwards. Keep reports false if there
// is no room for a small body, or in the file for a large one, if the client hangs up, or if stop
// ends.
func (b *Budget) Keep(stop context.Context, buf *Buffer) (held Held, ok bool) {
	size := buf.size()
	held = Held{Copies * size, buf.holder}
	if held.Bytes <= buf.ahead {
		buf.ahead -= held.Bytes
		return held, true
	}
	if buf.spilled.size == 0 && b.shares.TryAcquire(buf.holder, held.Bytes) {
		return held, true
	}
	if size <= firstBuffer {
		return Held{}, false
	}
	if spilled := b.spill(buf); !spilled {
		return Held{}, false
	}
	wait, cancel := context.WithCancel(buf.client)
	defer cancel()
	defer context.AfterFunc(stop, cancel)()
	if err := b.shares.Acquire(wait, buf.holder, size+held.Bytes); err != nil {
		return Held{}, false
	}
	buf.counted, buf.B = size, b.room(size)
	if err := b.Spill.read(&buf.spilled, buf.B); err != nil {
		b.Release(held)
		return Held{}, false
	}
	return held, true
}

// Reserve waits until there is room for something other than a body, such as a line of a batch. It
// reports false if there is none in time.
func (b *Budget) Reserve(ctx context.Context, h Held) bool {
	if b.shares.TryAcquire(h.Holder, h.Bytes) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, reserveTimeout)
	defer cancel()
	return b.shares.Acquire(ctx, h.Holder, h.Bytes) == nil
}

func (b *Budget) Release(h Held) { b.shares.Release(h.Holder, h.Bytes) }

// Put takes the buffer back. The caller must not use it any more.
func (b *Budget) Put(buf *Buffer) {
	b.shares.Release(buf.holder, buf.counted+buf.ahead)
	b.Spill.remove(&buf.spilled)
	if cap(buf.B) <= largestReuse {
		*buf = Buffer{B: buf.B[:0]}
		b.pool.Put(buf)
	} else {
		b.large.Put(&buf.B)
	}
}

func Full() *problem.Problem {
	const detail = "The appliance holds as many request bodies as it can."
	return closing(problem.New(problem.Overloaded, detail).Retry(time.Second))
}

func Broken(err error) *problem.Problem {
	p := problem.New(problem.Malformed, "The body did not arrive whole.")
	if errors.Is(err, os.ErrDeadlineExceeded) {
		p = problem.New(problem.RequestTimeout, "The body did not arrive in time.")
	}
	p.Cause = err
	return closing(p)
}

func tooLarge(limit int64) *problem.Problem {
	return problem.New(problem.TooLarge, "A message may have at most "+strconv.FormatInt(limit, 10)+
		" bytes (the operator's setting http.max_body_bytes). To send a larger file with an "+
		"e-mail, give its address in attachments[].url: it is fetched when the e-mail is sent.")
}

func closing(p *problem.Problem) *problem.Problem {
	p.Close = true
	return p
}
