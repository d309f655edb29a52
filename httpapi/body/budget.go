// Package body limits the memory used by HTTP request and response bodies. Budget reads whole
// request bodies, LineReader reads streamed bodies line by line, and ResponseBuffer holds batch
// results that the client has not read yet. Data that does not fit in memory goes to disk (see
// SpillSpace). JSONLimits bounds what a body decodes to, and JSONOptions says how to decode it.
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
	initialBufferSize = 4 << 10 // large enough for most bodies

	// memoryWaitTimeout is how long Budget.Reserve waits for memory.
	memoryWaitTimeout = 10 * time.Second
)

// InMemoryCopiesPerMessage is the number of copies of a message that are in memory while the
// message is being appended to the WAL. The copies are the decoded message and its WAL record.
const InMemoryCopiesPerMessage = 2

// Budget reads request bodies. It limits the total memory used by the bodies and by the messages
// decoded from them. Memory is reserved before it is allocated, and each account gets a fair share.
// The only memory that is not counted is each body's small initial buffer, because net/http already
// allocates the same amount for each connection.
//
// If there is no memory for a large body, the body is written to disk as it arrives and waits
// there. Simply not reading from the socket would be worse. The kernel buffers 100 KiB for each
// connection that is not being read. When the kernel runs low on memory, it drops incoming packets,
// and clients then back off to one retransmission per minute.
type Budget struct {
	SpillSpace *SpillSpace // if nil, a body that does not fit in memory is rejected

	maxBodySize  atomic.Int64   // in bytes
	memoryPool   fairshare.Pool // in bytes
	smallBuffers sync.Pool      // *Buffer values with a capacity of initialBufferSize
	largeBuffers sync.Pool      // pooled *[]byte buffers for large bodies
}

// largeBodyAccountSuffix is appended to an account's name when memory is reserved for a large body.
// The budget then treats the account's large bodies as a separate owner with its own share, so they
// cannot starve the account's small requests.
const largeBodyAccountSuffix = "\x00"

// Buffer holds a request body. The caller of Budget.Read owns the Buffer until it calls
// Budget.ReleaseBuffer.
type Buffer struct {
	// Bytes is the body. It is only guaranteed to be complete after Budget.ReserveForMessage has
	// succeeded; until then, the start of the body may be on disk.
	Bytes []byte

	chargedTo               string // the account or client whose share of the budget is charged
	bytesReservedForBody    int64
	bytesReservedForMessage int64 // bytes reserved in advance for the decoded message
	// The first part of the body, moved to disk if the body did not fit in memory.
	leadingPartOnDisk spilledBody
	clientCtx         context.Context // canceled when the client disconnects
}

// Reservation is an amount of memory that is charged to Owner. Pass the Reservation to
// Budget.Release to end the charge.
type Reservation struct {
	Bytes int64
	Owner string
}

func (b *Buffer) size() int64 { return b.leadingPartOnDisk.size + int64(len(b.Bytes)) }

// SetLimits sets the maximum size of a single body and the size of the whole budget, both in bytes.
func (b *Budget) SetLimits(maxBodySize, totalSize int64) {
	b.maxBodySize.Store(maxBodySize)
	b.memoryPool.SetSize(totalSize)
}

// BytesInUse returns the number of bytes that are currently reserved.
func (b *Budget) BytesInUse() int64 { return b.memoryPool.TotalInUse() }

// Read reads the whole body of r and counts the body's memory against the given owner. Once nothing
// references the buffer's bytes, the caller must pass the buffer to ReleaseBuffer. Read fails if
// the body is too large, cannot be read, or fits neither in memory nor on disk.
func (b *Budget) Read(r *http.Request, owner string) (*Buffer, *problem.Problem) {
	return b.read(r, owner, b.maxBodySize.Load(), tooLargeProblem)
}

// ReadAtMost is like Read, for a body that is not a message and may have up to limit bytes.
func (b *Budget) ReadAtMost(
	r *http.Request, owner string, limit int64,
) (*Buffer, *problem.Problem) {
	return b.read(r, owner, limit, TooLargeProblem)
}

// TooLargeProblem returns the response for a body that is not a message, and exceeds limit bytes.
// The connection is closed after this response.
func TooLargeProblem(limit int64) *problem.Problem {
	return withConnectionClose(problem.New(problem.TooLarge,
		"The body of this request must not exceed "+strconv.FormatInt(limit, 10)+" bytes."))
}

// NewBuffer returns an empty Buffer for Append, which is charged like a large body. The caller must
// pass it to ReleaseBuffer.
func (b *Budget) NewBuffer(owner string) *Buffer { return b.newBuffer(-1, owner, false) }

// Append adds text to buf, which must stay within limit bytes. It returns false if there is no
// memory for that.
func (b *Budget) Append(buf *Buffer, text string, limit int64) bool {
	for len(buf.Bytes)+len(text) > cap(buf.Bytes) {
		if !b.growBuffer(buf, limit) {
			return false
		}
	}
	buf.Bytes = append(buf.Bytes, text...)
	return true
}

func (b *Budget) read(
	r *http.Request, owner string, limit int64, tooLarge func(limit int64) *problem.Problem,
) (*Buffer, *problem.Problem) {
	if r.ContentLength > limit {
		// Close the connection instead of reading the rest of the oversized body.
		return nil, withConnectionClose(tooLarge(limit))
	}
	preallocate := b.SpillSpace != nil && r.ContentLength > initialBufferSize
	buf := b.newBuffer(r.ContentLength, owner, preallocate)
	buf.clientCtx = r.Context()
	for {
		if ok := b.ensureCapacity(buf, limit, preallocate); !ok {
			b.ReleaseBuffer(buf)
			return nil, OverloadedProblem()
		}
		n, err := r.Body.Read(buf.Bytes[len(buf.Bytes):cap(buf.Bytes)])
		buf.Bytes = buf.Bytes[:len(buf.Bytes)+n]
		switch {
		case buf.size() > limit:
			b.ReleaseBuffer(buf)
			return nil, withConnectionClose(tooLarge(limit))
		case errors.Is(err, io.EOF):
			return buf, nil
		case err != nil:
			b.ReleaseBuffer(buf)
			return nil, ReadErrorProblem(err)
		}
	}
}

// ensureCapacity makes room in buf for the next read, by growing buf or by moving its contents to
// disk. It returns false if neither memory nor disk space is available. If preallocate is true,
// newBuffer has already reserved all the memory that buf may use. In that case buf never grows, and
// is moved to disk when it is full.
func (b *Budget) ensureCapacity(buf *Buffer, limit int64, preallocate bool) bool {
	if len(buf.Bytes) < cap(buf.Bytes) {
		return true
	}
	if !preallocate {
		if didGrow := b.growBuffer(buf, limit); didGrow {
			return true
		}
	}
	return b.spillToDisk(buf)
}

// newBuffer returns a Buffer for a body of the given size. A negative size means that the size is
// unknown. If preallocate is true and the budget allows it, newBuffer immediately reserves memory
// for the whole body and for the message decoded from it.
func (b *Budget) newBuffer(size int64, owner string, preallocate bool) *Buffer {
	if size < 0 || size > initialBufferSize {
		owner += largeBodyAccountSuffix
	}
	bodyCap := size + 1 // The extra byte leaves room for the final read, which returns io.EOF.
	messageSize := InMemoryCopiesPerMessage * size
	if preallocate && b.memoryPool.TryAcquire(owner, bodyCap+messageSize) {
		return &Buffer{
			Bytes:                   b.allocate(bodyCap)[:0],
			chargedTo:               owner,
			bytesReservedForBody:    bodyCap,
			bytesReservedForMessage: messageSize,
		}
	}
	buf, _ := b.smallBuffers.Get().(*Buffer)
	if buf == nil {
		buf = &Buffer{Bytes: make([]byte, 0, initialBufferSize)}
	}
	buf.chargedTo = owner
	return buf
}

// allocate returns a slice of the given length, which may contain old data. It reuses a pooled
// buffer if possible. A new buffer would have to be zeroed, which takes as long as reading a
// request body into it.
func (b *Budget) allocate(size int64) []byte {
	pooledBuf, _ := b.largeBuffers.Get().(*[]byte)
	// Reuse the pooled buffer only if it is at most twice as large as needed. The budget is charged
	// for size bytes, so any extra capacity is memory that the budget does not count.
	if pooledBuf != nil && int64(cap(*pooledBuf)) >= size && int64(cap(*pooledBuf)) <= 2*size {
		return (*pooledBuf)[:size]
	}
	return make([]byte, size)
}

// growBuffer doubles the buffer's capacity, up to limit+1 bytes. It returns false if the memory
// cannot be reserved or part of the body is already on disk.
func (b *Budget) growBuffer(buf *Buffer, limit int64) bool {
	size := max(min(2*int64(cap(buf.Bytes)), limit+1), int64(cap(buf.Bytes))+1)
	if buf.leadingPartOnDisk.size > 0 ||
		!b.memoryPool.TryAcquire(buf.chargedTo, size-buf.bytesReservedForBody) {
		return false
	}
	buf.bytesReservedForBody = size
	buf.Bytes = append(make([]byte, 0, size), buf.Bytes...)
	return true
}

// spillToDisk moves the buffered part of a body to disk and releases its memory. It returns false
// if the data could not be spilled.
func (b *Budget) spillToDisk(buf *Buffer) bool {
	if b.SpillSpace == nil ||
		!b.SpillSpace.appendBody(&buf.leadingPartOnDisk, buf.chargedTo, buf.Bytes) {
		return false
	}
	b.memoryPool.Release(buf.chargedTo, buf.bytesReservedForBody+buf.bytesReservedForMessage)
	buf.bytesReservedForBody, buf.bytesReservedForMessage = 0, 0
	buf.Bytes = buf.Bytes[:0]
	if cap(buf.Bytes) > initialBufferSize {
		buf.Bytes = make([]byte, 0, initialBufferSize)
	}
	return true
}

// ReserveForMessage reserves memory for the message that will be decoded from buf. The caller must
// pass the reservation to Release. If memory is exhausted, a large body is moved to disk until
// memory becomes available. On success, buf.Bytes holds the complete body.
//
// ok is false in these cases:
//
//   - The body is small and there is no memory for it.
//   - The body is large and cannot be written to disk or read back.
//   - The client disconnects or stopCtx is canceled during the wait.
func (b *Budget) ReserveForMessage(
	stopCtx context.Context, buf *Buffer,
) (reservation Reservation, ok bool) {
	size := buf.size()
	reservation = Reservation{InMemoryCopiesPerMessage * size, buf.chargedTo}
	if reservation.Bytes <= buf.bytesReservedForMessage {
		buf.bytesReservedForMessage -= reservation.Bytes
		return reservation, true
	}
	if buf.leadingPartOnDisk.size == 0 &&
		b.memoryPool.TryAcquire(buf.chargedTo, reservation.Bytes) {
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
	if err := b.memoryPool.Acquire(waitCtx, buf.chargedTo, size+reservation.Bytes); err != nil {
		return Reservation{}, false
	}

	buf.bytesReservedForBody, buf.Bytes = size, b.allocate(size)
	if err := b.SpillSpace.readBody(&buf.leadingPartOnDisk, buf.Bytes); err != nil {
		b.Release(reservation)
		return Reservation{}, false
	}
	return reservation, true
}

// Reserve reserves memory for data that is not a whole request body, such as one line of a batch.
// It waits up to 10 seconds for the memory to become available. It returns false if the wait times
// out or if ctx is canceled.
func (b *Budget) Reserve(ctx context.Context, r Reservation) bool {
	if b.memoryPool.TryAcquire(r.Owner, r.Bytes) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, memoryWaitTimeout)
	defer cancel()
	return b.memoryPool.Acquire(ctx, r.Owner, r.Bytes) == nil
}

// ReserveForLargestMessage is like Reserve, for a message whose size is not known yet. Like a large
// body, the reservation cannot starve the owner's small requests.
func (b *Budget) ReserveForLargestMessage(ctx context.Context, owner string) (Reservation, bool) {
	r := Reservation{Bytes: b.maxBodySize.Load(), Owner: owner + largeBodyAccountSuffix}
	return r, b.Reserve(ctx, r)
}

// Shrink releases what r has beyond size bytes, and returns the remaining reservation.
func (b *Budget) Shrink(r Reservation, size int64) Reservation {
	size = min(size, r.Bytes)
	b.memoryPool.Release(r.Owner, r.Bytes-size)
	return Reservation{Bytes: size, Owner: r.Owner}
}

// Release returns the memory of a reservation to the budget.
func (b *Budget) Release(r Reservation) { b.memoryPool.Release(r.Owner, r.Bytes) }

// ReleaseBuffer releases the buffer's memory and disk space and returns the buffer to the pool. The
// caller must not use it afterward.
func (b *Budget) ReleaseBuffer(buf *Buffer) {
	b.memoryPool.Release(buf.chargedTo, buf.bytesReservedForBody+buf.bytesReservedForMessage)
	b.SpillSpace.removeBody(&buf.leadingPartOnDisk)
	// An initial buffer is not charged to the budget, so a grown buffer must not become one.
	if cap(buf.Bytes) == initialBufferSize {
		*buf = Buffer{Bytes: buf.Bytes[:0]}
		b.smallBuffers.Put(buf)
	} else {
		b.largeBuffers.Put(&buf.Bytes)
	}
}

// OverloadedProblem returns the response for a request whose body does not fit in the budget. The
// response asks the client to retry after one second. The connection is closed after the response.
func OverloadedProblem() *problem.Problem {
	const detail = "The server has no capacity left to buffer the request body. Try again later."
	return withConnectionClose(problem.New(problem.Overloaded, detail).WithRetryAfter(time.Second))
}

// ReadErrorProblem returns the response for an error that occurred while reading a request body.
// The problem code is request_timeout if the read deadline passed, and malformed otherwise. The
// connection is closed after this response.
func ReadErrorProblem(err error) *problem.Problem {
	p := problem.New(problem.Malformed, "The request body is incomplete.")
	if errors.Is(err, os.ErrDeadlineExceeded) {
		p = problem.New(problem.RequestTimeout, "The request body was not received in time.")
	}
	p.Cause = err
	return withConnectionClose(p)
}

func tooLargeProblem(limit int64) *problem.Problem {
	return problem.New(problem.TooLarge, "A message must not exceed "+strconv.FormatInt(limit, 10)+
		" bytes (the server setting http.max_body_bytes). To attach a larger file to an email, "+
		"pass its URL in attachments[].url; the file is downloaded when the email is sent.")
}

func withConnectionClose(p *problem.Problem) *problem.Problem {
	p.CloseConn = true
	return p
}
