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

// batchEntry is one line of a batch. Its answer is the problem or, if there is none, the receipt.
type batchEntry struct {
	index       int64
	message     message.Message
	receipt     message.Receipt
	problem     *problem.Problem
	reservation body.Reservation // until the line is answered
}

// batch is one stream of messages. One goroutine reads it, one appends its messages, and that of
// the request answers.
type batch struct {
	intake       *intake
	req          *apiRequest
	controller   *http.ResponseController
	respondAsync bool             // the client wants the answers to begin at once
	readCtx      context.Context  // when it ends, the stream is read no further
	queue        chan *batchEntry // is closed by the goroutine that reads
	pendingBytes atomic.Int64     // bytes of the lines that are not answered yet
	bytesFreed   chan struct{}    // tells that held has become less; capacity 1
	responses    *body.ResponseBuffer

	// These belong to the goroutine that reads, until the queue is closed.
	meta            submissionMeta
	lineReader      *body.LineReader
	lineDeadlineSet bool      // the client's time for its next line has begun
	truncated       bool      // the stream broke off
	keyCheckedAt    time.Time // when the key was checked last

	responseBuf []byte // belongs to the goroutine that appends
}

// submitBatch answers POST /v1/messages/batch, which has any number of messages, one a line.
func (in *intake) submitBatch(req *apiRequest) error {
	meta, err := in.admitRequest(req)
	defer req.releaseConcurrencySlot()
	if err != nil {
		return err
	}
	controller := http.NewResponseController(req.w)
	if err := controller.EnableFullDuplex(); err != nil {
		return fmt.Errorf("enable full duplex: %w", err)
	}
	req.bodyRead = true // the batch reads the body itself
	_, async := findPreference(req.r.Header, preferRespondAsync)
	b := &batch{
		intake:       in,
		req:          req,
		controller:   controller,
		respondAsync: async,
		queue:        make(chan *batchEntry, maxQueuedLines),
		bytesFreed:   make(chan struct{}, 1),
		responses:    body.NewResponseBuffer(in.bodies.Spill, req.principal.Account, async),
		meta:         meta,
		keyCheckedAt: req.start,
	}
	defer b.responses.Close()
	lines, p := body.NewLineReader(b, &in.bodies, req.principal.Account)
	if p != nil {
		return p
	}
	defer lines.Close()
	b.lineReader = lines
	return b.run()
}

func (b *batch) run() error {
	var cancel context.CancelFunc
	b.readCtx, cancel = context.WithCancel(b.intake.batchCtx)
	defer cancel()
	defer context.AfterFunc(b.readCtx, b.interruptRead)()
	var wg sync.WaitGroup
	wg.Go(b.readLoop)
	wg.Go(b.appendLoop)
	err := b.sendLoop()
	if err != nil {
		b.responses.Finish(err)
		cancel()
	}
	wg.Wait()
	leaked := body.Reservation{Bytes: b.pendingBytes.Load(), Owner: b.req.principal.Account} // only after a panic in decode
	b.intake.bodies.Release(leaked)
	if b.truncated {
		wire.CloseAfterResponse(b.req.r.Context())
	}
	return err
}

// Read reads the client's body for Lines. The client gets the timeout for each line. If a deadline
// cannot be set, the connection is closed, and the read fails anyway.
func (b *batch) Read(p []byte) (int, error) {
	if !b.lineDeadlineSet {
		b.lineDeadlineSet = true
		_ = b.controller.SetReadDeadline(time.Now().Add(b.intake.ioTimeout))
		if b.readCtx.Err() != nil { // the new deadline may have undone the interrupt
			b.interruptRead()
		}
	}
	silenceTimer := time.AfterFunc(b.intake.silenceThreshold, func() { b.responses.SetClientIdle(true) })
	n, err := b.req.r.Body.Read(p)
	if stopped := silenceTimer.Stop(); !stopped {
		b.responses.SetClientIdle(false)
	}
	return n, err
}

func (b *batch) interruptRead() { _ = b.controller.SetReadDeadline(time.Unix(1, 0)) }

// readLoop puts every line into the queue until the stream ends or is cut off.
func (b *batch) readLoop() {
	defer close(b.queue)
	index := int64(0)
	if err := problem.CatchPanic(b.readLines, &index); err != nil {
		b.truncated = true
		b.queue <- &batchEntry{index: index, problem: toProblem(err)}
	}
}

func (b *batch) readLines(index *int64) error {
	for ; ; *index++ {
		b.applyBackpressure()
		b.lineDeadlineSet = false
		text, p, err := b.lineReader.Next()
		if errors.Is(err, io.EOF) {
			// From now on net/http reads, to notice whether the client leaves. A deadline would end
			// the request.
			_ = b.controller.SetReadDeadline(time.Time{})
			return nil
		}
		if err != nil && b.intake.admission.isDraining() {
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
		if now := time.Now(); now.Sub(b.keyCheckedAt) >= keyRecheckInterval {
			b.keyCheckedAt = now
			if p := b.intake.admission.recheckKey(b.req.r, &b.meta.principal); p != nil {
				return p
			}
		}
		entry := &batchEntry{index: *index, problem: p}
		if p == nil {
			entry.problem = b.decodeLine(entry, text)
		}
		b.queue <- entry
	}
}

// applyBackpressure waits while too many lines are on their way to the log, and then for the pause that the
// current pressure demands.
func (b *batch) applyBackpressure() {
	for b.pendingBytes.Load() > maxQueuedBytes {
		<-b.bytesFreed
	}
	if !b.intake.admission.isDraining() {
		time.Sleep(pressurePolicies[b.intake.cfg.Pressure()].lineDelay)
	}
}

func (b *batch) decodeLine(entry *batchEntry, text []byte) *problem.Problem {
	in := b.intake
	reservation := body.Reservation{Bytes: body.MemoryFactor * int64(len(text)), Owner: b.req.principal.Account}
	if in.admission.isDraining() {
		return toProblem(message.ErrClosed)
	}
	if reserved := in.bodies.Reserve(b.readCtx, reservation); !reserved {
		return body.OverloadedProblem()
	}
	entry.reservation = reservation
	b.pendingBytes.Add(reservation.Bytes)
	meta := b.meta
	if meta.idempotencyKey != "" {
		// Each line has a key of its own, so that a batch that broke off can be sent again. No
		// header can contain the separator.
		meta.idempotencyKey += "\x1f" + strconv.FormatInt(entry.index, 10)
	}
	if p := in.decodeMessage(text, &entry.message, &meta, time.Now()); p != nil {
		return p
	}
	return shedByPriority(in.cfg.Pressure(), entry.message.Priority)
}

// appendLoop appends and answers all lines that have gathered, again and again, until the queue is
// closed. After an error it only empties the queue.
func (b *batch) appendLoop() {
	var err error
	var entries []*batchEntry
	for first := range b.queue {
		entries = append(entries[:0], first)
		for range len(b.queue) {
			entries = append(entries, <-b.queue)
		}
		if err == nil {
			if err = problem.CatchPanic(b.processLines, entries); err != nil {
				b.responses.Finish(err)
			}
			b.throttleRejections(entries)
		}
		for _, entry := range entries {
			b.pendingBytes.Add(-entry.reservation.Bytes)
			b.intake.bodies.Release(entry.reservation)
		}
		clear(entries)
		select {
		case b.bytesFreed <- struct{}{}:
		default:
		}
	}
	b.responses.Finish(err)
}

// throttleRejections waits if too many lines of the account were refused: they cost as much as others.
func (b *batch) throttleRejections(entries []*batchEntry) {
	rejected := 0
	for _, entry := range entries {
		if entry.problem != nil {
			rejected++
		}
	}
	if rejected > 0 && !b.intake.admission.isDraining() {
		_, delay := b.intake.rejectionLimiter.take(b.req.principal.Account, rejected, maxRejectedLinesPerSecond, time.Second, true)
		time.Sleep(delay)
	}
}

// processLines makes the messages of a group durable, and answers. A line that has arrived completely
// counts even if the stream breaks off after it: net/http then ends the request's context, but the
// client may still read the answers.
func (b *batch) processLines(entries []*batchEntry) error {
	var validLines []*batchEntry
	for _, entry := range entries {
		if entry.problem == nil {
			validLines = append(validLines, entry)
		}
	}
	b.appendWithinQuota(validLines)
	return b.bufferResults(entries)
}

// appendWithinQuota appends as many messages as the plan allows. Afterwards each one has a receipt or a
// problem.
func (b *batch) appendWithinQuota(lines []*batchEntry) {
	if b.req.permit == nil || len(lines) == 0 {
		b.writeToWAL(lines)
		return
	}
	var wanted int64
	for _, entry := range lines {
		wanted += entry.message.RecipientCount()
	}
	admitted, decision := b.req.permit.AcquireTokens(context.Background(), wanted)
	defer func() { b.settleQuota(lines) }() // also after a panic: then they count as used
	if p := rateLimitProblem(decision); p != nil {
		n := countLinesWithinTokens(lines, admitted)
		b.rejectOrReplay(lines[n:], p)
		lines = lines[:n]
	}
	if n, p := b.acquireStorageQuota(lines); p != nil {
		b.rejectOrReplay(lines[n:], p)
		lines = lines[:n]
	}
	b.writeToWAL(lines)
}

// countLinesWithinTokens returns for how many of the first lines there are enough tokens.
func countLinesWithinTokens(lines []*batchEntry, tokens int64) int {
	for i, entry := range lines {
		tokens -= entry.message.RecipientCount()
		if tokens < 0 {
			return i
		}
	}
	return len(lines)
}

// settleQuota counts the lines that the log has taken, or may have, and gives the other tokens back.
func (b *batch) settleQuota(lines []*batchEntry) {
	var counted, storedUnits int64
	for _, entry := range lines {
		if !entry.receipt.Replayed && !isDefiniteRejection(entry.receipt.Err) {
			counted += entry.message.RecipientCount()
			storedUnits += storageUnits(&entry.message)
		}
	}
	b.req.permit.SettleTokens(counted)
	b.req.permit.SettleStorage(storedUnits)
}

// writeToWAL gives lines to the log, and waits for their receipts.
func (b *batch) writeToWAL(lines []*batchEntry) {
	if len(lines) == 0 {
		return
	}
	messages := make([]*message.Message, len(lines))
	for i, entry := range lines {
		messages[i] = &entry.message
	}
	receipts := make([]message.Receipt, len(lines)) // which have the error, too
	_ = b.intake.cfg.WAL.AppendBatch(context.Background(), messages, receipts)
	for i, entry := range lines {
		entry.setReceipt(receipts[i])
		if entry.problem == nil && !entry.receipt.Replayed {
			b.intake.responder.metrics.countAccepted(&entry.message)
		}
	}
}

// rejectOrReplay refuses messages that exceed a limit. If the batch was sent before, they get their first
// answers again.
func (b *batch) rejectOrReplay(lines []*batchEntry, limitProblem *problem.Problem) {
	for _, entry := range lines {
		if receipt, found := b.intake.cfg.WAL.LookupIdempotencyKey(entry.message.ScopedIdempotencyKey()); found {
			entry.setReceipt(receipt)
		} else {
			entry.problem = b.req.extendRetryAfter(limitProblem, entry.message.RecipientCount(), 0)
		}
	}
}

func (entry *batchEntry) setReceipt(r message.Receipt) {
	entry.receipt = r
	if r.Err != nil {
		entry.problem = toProblem(fmt.Errorf("append batch: %w", r.Err))
	}
}

func (b *batch) bufferResults(entries []*batchEntry) error {
	b.responseBuf = b.responseBuf[:0]
	for _, entry := range entries {
		b.responseBuf = strconv.AppendInt(append(b.responseBuf, `{"index":`...), entry.index, 10)
		if entry.problem != nil {
			b.appendProblem(entry.problem)
		} else {
			b.appendReceipt(&entry.receipt)
		}
	}
	if ok := b.responses.Append(b.responseBuf); !ok {
		return errClientGone
	}
	return nil
}

func (b *batch) appendReceipt(r *message.Receipt) {
	b.responseBuf = append(b.responseBuf, `,"id":"`...)
	b.responseBuf, _ = r.ID.AppendText(b.responseBuf) // never fails
	b.responseBuf = append(b.responseBuf, `","status":"accepted"`...)
	if r.Replayed {
		b.responseBuf = append(b.responseBuf, `,"replayed":true`...)
	}
	if r.Unreplicated {
		b.responseBuf = append(b.responseBuf, `,"replicas":1`...)
	}
	b.responseBuf = append(b.responseBuf, "}\n"...)
}

func (b *batch) appendProblem(p *problem.Problem) {
	b.intake.responder.recordRejection(b.req, p)
	b.responseBuf = p.AppendJSON(append(b.responseBuf, `,"error":`...), b.req.requestID)
	b.responseBuf = append(b.responseBuf, "}\n"...)
}

// sendLoop sends all answers, from the moment at which they may begin. The client must read each piece
// within ioTimeout.
func (b *batch) sendLoop() error {
	var buffer []byte
	for {
		text, err := b.responses.Next(buffer)
		if err != nil {
			return err
		}
		b.writeHeaderOnce() // also if the batch has no lines
		if len(text) == 0 {
			return nil
		}
		err = b.controller.SetWriteDeadline(time.Now().Add(b.intake.ioTimeout))
		if err == nil {
			_, err = b.req.w.Write(text)
		}
		if err == nil {
			err = b.controller.Flush()
		}
		if err != nil {
			return fmt.Errorf("write answers: %w", errors.Join(errClientGone, err))
		}
		buffer = text
	}
}

// writeHeaderOnce sends the head of the answer if it has not been sent yet.
func (b *batch) writeHeaderOnce() {
	if b.req.status != 0 {
		return
	}
	b.req.setQuotaHeaders(b.req.permit)
	if b.respondAsync {
		b.req.setHeader("Preference-Applied", preferRespondAsync)
	}
	b.req.setHeader(headerContentType, mediaTypeNDJSON)
	b.req.status = http.StatusOK
	b.req.w.WriteHeader(http.StatusOK)
}
