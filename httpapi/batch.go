package httpapi

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"forebay/httpapi/body"
	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/wal/message"
)

const (
	maxQueuedLines = 1024    // of a batch that wait for the log
	maxQueuedBytes = 2 << 20 // their size, as bodies count it; one more line may come on top
)

// line is one line of a batch. Its answer is the problem or, if there is none, the receipt.
type line struct {
	index   int64
	message message.Message
	receipt message.Receipt
	problem *problem.Problem
	held    body.Reservation // until the line is answered
}

// batch is one stream of messages. One goroutine reads it, one appends its messages, and that of
// the request answers.
type batch struct {
	intake  *intake
	x       *exchange
	control *http.ResponseController
	asked   bool            // the client wants the answers to begin at once
	ending  context.Context // when it ends, the stream is read no further
	queue   chan *line      // is closed by the goroutine that reads
	held    atomic.Int64    // bytes of the lines that are not answered yet
	freed   chan struct{}   // tells that held has become less; capacity 1
	answers *body.ResponseBuffer

	// These belong to the goroutine that reads, until the queue is closed.
	from    origin
	lines   *body.LineReader
	inLine  bool      // the client's time for its next line has begun
	cut     bool      // the stream broke off
	checked time.Time // when the key was checked last

	out []byte // belongs to the goroutine that appends
}

// submitBatch answers POST /v1/messages/batch, which has any number of messages, one a line.
func (in *intake) submitBatch(x *exchange) error {
	from, err := in.admitRequest(x)
	defer x.leave()
	if err != nil {
		return err
	}
	control := http.NewResponseController(x.w)
	if err := control.EnableFullDuplex(); err != nil {
		return fmt.Errorf("enable full duplex: %w", err)
	}
	x.received = true // the batch reads the body itself
	_, asked := preferred(x.r.Header, respondAsync)
	b := &batch{
		intake:  in,
		x:       x,
		control: control,
		asked:   asked,
		queue:   make(chan *line, maxQueuedLines),
		freed:   make(chan struct{}, 1),
		answers: body.NewResponseBuffer(in.bodies.Spill, x.who.Account, asked),
		from:    from,
		checked: x.start,
	}
	defer b.answers.Close()
	lines, p := body.NewLineReader(b, &in.bodies, x.who.Account)
	if p != nil {
		return p
	}
	defer lines.Close()
	b.lines = lines
	return b.run()
}

func (b *batch) run() error {
	var end context.CancelFunc
	b.ending, end = context.WithCancel(b.intake.batchCtx)
	defer end()
	defer context.AfterFunc(b.ending, b.interrupt)()
	var others sync.WaitGroup
	others.Go(b.read)
	others.Go(b.process)
	err := b.send()
	if err != nil {
		b.answers.Finish(err)
		end()
	}
	others.Wait()
	left := body.Reservation{Bytes: b.held.Load(), Owner: b.x.who.Account} // only after a panic in decode
	b.intake.bodies.Release(left)
	if b.cut {
		wire.CloseAfterResponse(b.x.r.Context())
	}
	return err
}

// Read reads the client's body for Lines. The client gets the timeout for each line. If a deadline
// cannot be set, the connection is closed, and the read fails anyway.
func (b *batch) Read(p []byte) (int, error) {
	if !b.inLine {
		b.inLine = true
		_ = b.control.SetReadDeadline(time.Now().Add(b.intake.streamTimeout))
		if b.ending.Err() != nil { // the new deadline may have undone the interrupt
			b.interrupt()
		}
	}
	silent := time.AfterFunc(b.intake.silence, func() { b.answers.SetClientIdle(true) })
	n, err := b.x.r.Body.Read(p)
	if stopped := silent.Stop(); !stopped {
		b.answers.SetClientIdle(false)
	}
	return n, err
}

func (b *batch) interrupt() { _ = b.control.SetReadDeadline(time.Unix(1, 0)) }

// read puts every line into the queue until the stream ends or is cut off.
func (b *batch) read() {
	defer close(b.queue)
	index := int64(0)
	if err := problem.CatchPanic(b.readLines, &index); err != nil {
		b.cut = true
		b.queue <- &line{index: index, problem: problemOf(err)}
	}
}

func (b *batch) readLines(index *int64) error {
	for ; ; *index++ {
		b.slow()
		b.inLine = false
		text, p, err := b.lines.Next()
		if errors.Is(err, io.EOF) {
			// From now on net/http reads, to notice whether the client leaves. A deadline would end
			// the request.
			_ = b.control.SetReadDeadline(time.Time{})
			return nil
		}
		if err != nil && b.intake.admission.draining() {
			return message.ErrClosed
		}
		if errors.Is(err, os.ErrDeadlineExceeded) {
			return problem.New(problem.RequestTimeout, "No whole line came in time.")
		}
		if err != nil {
			return body.ReadErrorProblem(err)
		}
		text = bytes.Trim(bytes.TrimPrefix(text, payload.ByteOrderMark), " \t\r")
		if len(text) == 0 && p == nil {
			continue
		}
		if now := time.Now(); now.Sub(b.checked) >= keyRecheck {
			b.checked = now
			if p := b.intake.admission.recheckKey(b.x.r, &b.from.who); p != nil {
				return p
			}
		}
		l := &line{index: *index, problem: p}
		if p == nil {
			l.problem = b.decode(l, text)
		}
		b.queue <- l
	}
}

// slow waits while too many lines are on their way to the log, and then for the pause that the
// current pressure demands.
func (b *batch) slow() {
	for b.held.Load() > maxQueuedBytes {
		<-b.freed
	}
	if !b.intake.admission.draining() {
		time.Sleep(measures[b.intake.cfg.Pressure()].pause)
	}
}

func (b *batch) decode(l *line, text []byte) *problem.Problem {
	in := b.intake
	held := body.Reservation{Bytes: body.MemoryFactor * int64(len(text)), Owner: b.x.who.Account}
	if in.admission.draining() {
		return problemOf(message.ErrClosed)
	}
	if reserved := in.bodies.Reserve(b.ending, held); !reserved {
		return body.OverloadedProblem()
	}
	l.held = held
	b.held.Add(held.Bytes)
	from := b.from
	if from.key != "" {
		// Each line has a key of its own, so that a batch that broke off can be sent again. No
		// header can contain the separator.
		from.key += "\x1f" + strconv.FormatInt(l.index, 10)
	}
	if p := in.decode(text, &l.message, &from, time.Now()); p != nil {
		return p
	}
	return shed(in.cfg.Pressure(), l.message.Priority)
}

// process appends and answers all lines that have gathered, again and again, until the queue is
// closed. After an error it only empties the queue.
func (b *batch) process() {
	var err error
	var group []*line
	for first := range b.queue {
		group = append(group[:0], first)
		for range len(b.queue) {
			group = append(group, <-b.queue)
		}
		if err == nil {
			if err = problem.CatchPanic(b.take, group); err != nil {
				b.answers.Finish(err)
			}
			b.pace(group)
		}
		for _, l := range group {
			b.held.Add(-l.held.Bytes)
			b.intake.bodies.Release(l.held)
		}
		clear(group)
		select {
		case b.freed <- struct{}{}:
		default:
		}
	}
	b.answers.Finish(err)
}

// pace waits if too many lines of the account were refused: they cost as much as others.
func (b *batch) pace(group []*line) {
	refused := 0
	for _, l := range group {
		if l.problem != nil {
			refused++
		}
	}
	if refused > 0 && !b.intake.admission.draining() {
		_, late := b.intake.refused.take(b.x.who.Account, refused, refusedLines, time.Second, true)
		time.Sleep(late)
	}
}

// take makes the messages of a group durable, and answers. A line that has arrived completely
// counts even if the stream breaks off after it: net/http then ends the request's context, but the
// client may still read the answers.
func (b *batch) take(group []*line) error {
	var lines []*line
	for _, l := range group {
		if l.problem == nil {
			lines = append(lines, l)
		}
	}
	b.append(lines)
	return b.answer(group)
}

// append appends as many messages as the plan allows. Afterwards each one has a receipt or a
// problem.
func (b *batch) append(lines []*line) {
	if b.x.pass == nil || len(lines) == 0 {
		b.write(lines)
		return
	}
	var wanted int64
	for _, l := range lines {
		wanted += l.message.RecipientCount()
	}
	admitted, v := b.x.pass.AcquireTokens(context.Background(), wanted)
	defer func() { b.settle(lines) }() // also after a panic: then they count as used
	if p := limited(v); p != nil {
		n := covered(lines, admitted)
		b.limit(lines[n:], p)
		lines = lines[:n]
	}
	if n, p := b.room(lines); p != nil {
		b.limit(lines[n:], p)
		lines = lines[:n]
	}
	b.write(lines)
}

// covered returns for how many of the first lines there are enough tokens.
func covered(lines []*line, tokens int64) int {
	for i, l := range lines {
		tokens -= l.message.RecipientCount()
		if tokens < 0 {
			return i
		}
	}
	return len(lines)
}

// settle counts the lines that the log has taken, or may have, and gives the other tokens back.
func (b *batch) settle(lines []*line) {
	var counted, stored int64
	for _, l := range lines {
		if !l.receipt.Replayed && !refused(l.receipt.Err) {
			counted += l.message.RecipientCount()
			stored += units(&l.message)
		}
	}
	b.x.pass.SettleTokens(counted)
	b.x.pass.SettleStorage(stored)
}

// write gives lines to the log, and waits for their receipts.
func (b *batch) write(lines []*line) {
	if len(lines) == 0 {
		return
	}
	messages := make([]*message.Message, len(lines))
	for i, l := range lines {
		messages[i] = &l.message
	}
	receipts := make([]message.Receipt, len(lines)) // which have the error, too
	_ = b.intake.cfg.Log.AppendBatch(context.Background(), messages, receipts)
	for i, l := range lines {
		l.take(receipts[i])
		if l.problem == nil && !l.receipt.Replayed {
			b.intake.adapter.metrics.accept(&l.message)
		}
	}
}

// limit refuses messages that exceed a limit. If the batch was sent before, they get their first
// answers again.
func (b *batch) limit(lines []*line, limited *problem.Problem) {
	for _, l := range lines {
		if receipt, found := b.intake.cfg.Log.Repeat(l.message.ScopedIdempotencyKey()); found {
			l.take(receipt)
		} else {
			l.problem = b.x.forAll(limited, l.message.RecipientCount(), 0)
		}
	}
}

func (l *line) take(r message.Receipt) {
	l.receipt = r
	if r.Err != nil {
		l.problem = problemOf(fmt.Errorf("append batch: %w", r.Err))
	}
}

func (b *batch) answer(group []*line) error {
	b.out = b.out[:0]
	for _, l := range group {
		b.out = strconv.AppendInt(append(b.out, `{"index":`...), l.index, 10)
		if l.problem != nil {
			b.appendProblem(l.problem)
		} else {
			b.appendReceipt(&l.receipt)
		}
	}
	if taken := b.answers.Append(b.out); !taken {
		return errClientGone
	}
	return nil
}

func (b *batch) appendReceipt(r *message.Receipt) {
	b.out = append(b.out, `,"id":"`...)
	b.out, _ = r.ID.AppendText(b.out) // never fails
	b.out = append(b.out, `","status":"accepted"`...)
	if r.Replayed {
		b.out = append(b.out, `,"replayed":true`...)
	}
	if r.Unreplicated {
		b.out = append(b.out, `,"replicas":1`...)
	}
	b.out = append(b.out, "}\n"...)
}

func (b *batch) appendProblem(p *problem.Problem) {
	b.intake.adapter.note(b.x, p)
	b.out = p.AppendJSON(append(b.out, `,"error":`...), b.x.requestID)
	b.out = append(b.out, "}\n"...)
}

// send sends all answers, from the moment at which they may begin. The client must read each piece
// within streamTimeout.
func (b *batch) send() error {
	var buffer []byte
	for {
		text, err := b.answers.Next(buffer)
		if err != nil {
			return err
		}
		b.begin() // also if the batch has no lines
		if len(text) == 0 {
			return nil
		}
		err = b.control.SetWriteDeadline(time.Now().Add(b.intake.streamTimeout))
		if err == nil {
			_, err = b.x.w.Write(text)
		}
		if err == nil {
			err = b.control.Flush()
		}
		if err != nil {
			return fmt.Errorf("write answers: %w", errors.Join(errClientGone, err))
		}
		buffer = text
	}
}

// begin sends the head of the answer if it has not been sent yet.
func (b *batch) begin() {
	if b.x.status != 0 {
		return
	}
	b.x.quota(b.x.pass)
	if b.asked {
		b.x.set("Preference-Applied", respondAsync)
	}
	b.x.set(headerContentType, typeNDJSON)
	b.x.status = http.StatusOK
	b.x.w.WriteHeader(http.StatusOK)
}
