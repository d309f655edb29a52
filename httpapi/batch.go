package httpapi

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"forebay/httpapi/body"
	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// Limits on how many lines and bytes of one batch request may be waiting to be written to the WAL.
const (
	maxQueuedLines = 1024
	// maxQueuedLineBytes limits the memory reserved for the lines that are waiting for the WAL. The
	// most recently read line may take the total above the limit.
	maxQueuedLineBytes = 2 << 20
	// lineOverheadBytes is the memory that even an empty line takes: its batchEntry and its result.
	lineOverheadBytes = 1 << 10
	// resultChunkBytes is how many bytes of results are encoded before they are buffered.
	resultChunkBytes = 16 << 10
)

// batchEntry is one line of a batch request, together with the line's result. If the line was
// rejected, the problem field is set. Otherwise the receipt field holds the result of appending the
// message to the WAL.
type batchEntry struct {
	index   int64
	message message.Message
	receipt message.Receipt
	problem *problem.Problem
	// headrooms is set by appendWithinQuota.
	headrooms limiter.HeadroomSet
	// reservation is the line's share of the memory budget. It is held until the line's result is
	// in the response buffer.
	reservation body.Reservation
}

// batchRequest is the state of one POST /v1/messages/batch request. Three goroutines share it:
//
//   - readLoop decodes the lines.
//   - appendLoop writes the decoded messages to the WAL.
//   - sendResultsLoop sends the results. It runs on the HTTP handler's goroutine.
type batchRequest struct {
	intake       *submissionHandler
	req          *apiRequest
	controller   *http.ResponseController
	respondAsync bool             // the client asked for the response to start immediately
	readCtx      context.Context  // canceled to stop reading the request body
	queue        chan *batchEntry // from readLoop to appendLoop; closed by readLoop
	pendingBytes atomic.Int64     // memory reserved for lines that have no result yet
	bytesFreed   chan struct{}    // signaled when pendingBytes decreases; capacity 1
	responses    *body.ResponseBuffer
	// budgetOwner gives an account's batches their own share of the memory budget, so that they
	// cannot starve its single messages.
	budgetOwner string

	// If preserveOrder is set, no line may be accepted after a line has been rejected with a
	// temporary error. Such a rejection sets halted. The rest of the request body is then
	// discarded, and its lines get no results.
	preserveOrder bool
	halted        atomic.Bool

	// Only readLoop may use the following fields until the channel queue is closed.
	headerInfo       submissionHeaderInfo
	lineReader       *body.LineReader
	lineDeadlineSet  bool      // the read deadline for the current line has been set
	readStoppedEarly bool      // reading stopped before the end of the body
	apiKeyCheckedAt  time.Time // when the API key was last checked

	responseBuf []byte // used only by the appendLoop goroutine
}

// submitBatch handles POST /v1/messages/batch. The body is NDJSON with any number of messages, one
// per line.
func (in *submissionHandler) submitBatch(req *apiRequest) error {
	headerInfo, err := in.admitRequest(req)
	defer req.releaseConcurrencySlot()
	if err != nil {
		return err
	}
	ordered, p := parseOrderedParameter(req.r.URL.RawQuery)
	if p != nil {
		return p
	}

	controller := http.NewResponseController(req.w)
	if err := controller.EnableFullDuplex(); err != nil {
		return fmt.Errorf("enable full duplex: %w", err)
	}

	headerInfo.isBatch = true
	req.bodyConsumed = true // the batch handler reads the body itself
	_, async := findPreference(req.r.Header, preferRespondAsync)
	b := &batchRequest{
		intake:        in,
		req:           req,
		controller:    controller,
		respondAsync:  async,
		budgetOwner:   req.principal.Account + " batches",
		preserveOrder: ordered,
		queue:         make(chan *batchEntry, maxQueuedLines),
		bytesFreed:    make(chan struct{}, 1),
		responses: body.NewResponseBuffer(
			in.bodyBudget.SpillSpace, req.principal.Account, async),
		headerInfo:      headerInfo,
		apiKeyCheckedAt: req.startedAt,
	}
	defer b.responses.Close()

	lines, p := body.NewLineReader(b, &in.bodyBudget, req.principal.Account)
	if p != nil {
		return p
	}
	defer lines.Close()
	b.lineReader = lines
	return b.run()
}

// parseOrderedParameter returns the value of "ordered", the only query parameter of a batch.
func parseOrderedParameter(rawQuery string) (bool, *problem.Problem) {
	if rawQuery == "" { // the common case, which must not allocate
		return false, nil
	}
	values, p := parseParameters(rawQuery)
	if p != nil || !values.Has("ordered") {
		return false, p
	}
	value := values.Get("ordered")
	if value != "true" && value != "false" {
		return false, InvalidParameter("ordered", "must be true or false")
	}
	return value == "true", nil
}

func (b *batchRequest) run() error {
	var cancel context.CancelFunc
	b.readCtx, cancel = context.WithCancel(b.intake.batchReadCtx)
	defer cancel()
	defer context.AfterFunc(b.readCtx, b.interruptBodyRead)()
	var wg sync.WaitGroup
	wg.Go(b.readLoop)
	wg.Go(b.appendLoop)
	err := b.sendResultsLoop()
	if err != nil {
		b.responses.Finish(err)
		cancel()
	}
	wg.Wait()
	// Release any memory that is still reserved for the batch's lines. Memory can still be reserved
	// here only if decodeLine panicked.
	b.intake.bodyBudget.Release(b.reservation(b.pendingBytes.Load()))
	if b.readStoppedEarly {
		wire.CloseAfterResponse(b.req.r.Context())
	}
	return err
}

// Read reads from the request body on behalf of b.lineReader. It sets the read deadline once per
// line, so each line gets the full batchIOTimeout. An error from SetReadDeadline is ignored. Such
// an error means that the connection is already closed, so the read fails anyway.
func (b *batchRequest) Read(p []byte) (int, error) {
	if !b.lineDeadlineSet {
		b.lineDeadlineSet = true
		_ = b.controller.SetReadDeadline(time.Now().Add(b.intake.batchIOTimeout))
		// interruptBodyRead cancels a batch by setting a read deadline in the past. SetReadDeadline
		// above may have overwritten that deadline, so set it again if the batch has been canceled.
		if b.readCtx.Err() != nil {
			b.interruptBodyRead()
		}
	}
	silenceTimer := time.AfterFunc(b.intake.batchSilenceThreshold, func() {
		b.responses.SetClientIdle(true)
	})
	n, err := b.req.r.Body.Read(p)
	if stopped := silenceTimer.Stop(); !stopped {
		b.responses.SetClientIdle(false)
	}
	return n, err
}

// interruptBodyRead unblocks a pending read of the body by setting a deadline in the past.
func (b *batchRequest) interruptBodyRead() { _ = b.controller.SetReadDeadline(time.Unix(1, 0)) }

// readLoop decodes the lines of the request body and queues them, until the body ends or a read
// fails. After a failed read, it queues one last entry that describes the error.
func (b *batchRequest) readLoop() {
	defer close(b.queue)
	index := int64(0)
	if err := problem.CatchPanic(b.readLines, &index); err != nil {
		b.readStoppedEarly = true
		b.queue <- &batchEntry{index: index, problem: toProblem(err)}
	}
}

func (b *batchRequest) readLines(index *int64) error {
	for ; ; *index++ {
		b.applyBackpressure()
		b.lineDeadlineSet = false
		text, p, err := b.lineReader.Next()
		if errors.Is(err, io.EOF) {
			// Clear the read deadline. Once the body has been read, net/http keeps reading from the
			// connection in the background to detect a disconnect. If the deadline expired during
			// that read, net/http would cancel the request.
			_ = b.controller.SetReadDeadline(time.Time{})
			return nil
		}
		if err != nil && b.intake.admission.isDraining() {
			return message.ErrClosed
		}
		if errors.Is(err, os.ErrDeadlineExceeded) {
			const detail = "Timed out waiting for the next complete line."
			return problem.New(problem.RequestTimeout, detail)
		}
		if err != nil {
			return body.ReadErrorProblem(err)
		}
		text = bytes.Trim(bytes.TrimPrefix(text, payload.ByteOrderMark), " \t\r")
		if len(text) == 0 && p == nil {
			continue
		}
		if now := time.Now(); now.Sub(b.apiKeyCheckedAt) >= apiKeyRecheckInterval {
			b.apiKeyCheckedAt = now
			if p := b.intake.admission.recheckAPIKey(b.req.r, &b.headerInfo.principal); p != nil {
				return p
			}
		}
		if b.halted.Load() {
			// Read to the end of the body anyway. A proxy may drop the response if the connection
			// closes while the proxy is still sending.
			continue
		}
		entry := &batchEntry{index: *index, problem: p}
		if p == nil {
			entry.problem = b.decodeLine(entry, text)
		}
		b.queue <- entry
	}
}

// applyBackpressure slows down the reading of a batch. It blocks while the lines that are waiting
// for the WAL use more than maxQueuedLineBytes. If the node is under high load, applyBackpressure
// also sleeps before each line.
func (b *batchRequest) applyBackpressure() {
	for b.pendingBytes.Load() > maxQueuedLineBytes {
		<-b.bytesFreed
	}
	if !b.intake.admission.isDraining() && !b.halted.Load() {
		time.Sleep(pressurePolicies[b.intake.cfg.Health.Pressure()].lineDelay)
	}
}

func (b *batchRequest) decodeLine(entry *batchEntry, text []byte) *problem.Problem {
	in := b.intake
	if in.admission.isDraining() {
		return toProblem(message.ErrClosed)
	}
	if !b.reserveMemory(entry, lineOverheadBytes+body.InMemoryCopiesPerMessage*len(text)) {
		return body.OverloadedProblem()
	}

	meta := b.headerInfo
	if meta.idempotencyKey != "" {
		// Append the line number to the request's idempotency key, so that each line is
		// deduplicated separately when an interrupted batch is retried. The separator \x1f is not
		// allowed in a header, so no client can send a key that collides with these per-line keys.
		meta.idempotencyKey += "\x1f" + strconv.FormatInt(entry.index, 10)
	}

	if p := in.decodeMessage(text, &entry.message, &meta, time.Now()); p != nil {
		// An invalid message and its errors can both be much larger than the line.
		entry.message = message.Message{}
		size := 0
		for _, field := range p.Errors {
			size += len(field.Pointer) + len(field.Detail)
		}
		if !b.reserveMemory(entry, size) {
			return body.OverloadedProblem()
		}
		return p
	}

	return loadSheddingProblem(in.cfg.Health.Pressure(), entry.message.Priority)
}

// reserveMemory adds size bytes to the entry's reservation, and reports whether it succeeded.
func (b *batchRequest) reserveMemory(entry *batchEntry, size int) bool {
	r := b.reservation(int64(size))
	if size > 0 && !b.intake.bodyBudget.Reserve(b.readCtx, r) {
		return false
	}
	b.pendingBytes.Add(r.Bytes)
	entry.reservation = b.reservation(entry.reservation.Bytes + r.Bytes)
	return true
}

func (b *batchRequest) reservation(size int64) body.Reservation {
	return body.Reservation{Bytes: size, Owner: b.budgetOwner}
}

// appendLoop runs until the queue is closed. In each iteration it takes all queued lines, appends
// their messages to the WAL and buffers their results. After an error, or once an ordered batch has
// halted, it discards all further lines.
func (b *batchRequest) appendLoop() {
	var err error
	var entries []*batchEntry
	for firstEntry := range b.queue {
		entries = append(entries[:0], firstEntry)
		for range len(b.queue) {
			entries = append(entries, <-b.queue)
		}
		if err == nil && !b.halted.Load() {
			if err = problem.CatchPanic(b.processLines, entries); err != nil {
				b.responses.Finish(err)
			}
			b.throttleIfManyRejections(entries)
		}
		for _, entry := range entries {
			b.pendingBytes.Add(-entry.reservation.Bytes)
			b.intake.bodyBudget.Release(entry.reservation)
		}
		clear(entries)
		select {
		case b.bytesFreed <- struct{}{}:
		default:
		}
	}
	b.responses.Finish(err)
}

// throttleIfManyRejections sleeps if the account has exceeded maxRejectedLinesPerSecond. Rejected
// and replayed lines use none of the plan's quota but cost as much to process as accepted lines.
func (b *batchRequest) throttleIfManyRejections(entries []*batchEntry) {
	rejectedCount := 0
	for _, entry := range entries {
		if entry.problem != nil || entry.receipt.IsIdempotentReplay {
			rejectedCount++
		}
	}
	if rejectedCount > 0 && !b.intake.admission.isDraining() {
		time.Sleep(b.intake.rejections.batchDelay(b.req.principal.Account, rejectedCount))
	}
}

// processLines writes the valid messages in entries to the WAL and buffers a result for every
// entry.
//
// It does not use the request's context, because net/http cancels that context when the request
// body is cut off. The lines that arrived in full before the cutoff are still valid, and the client
// may still read the results for those lines.
func (b *batchRequest) processLines(entries []*batchEntry) error {
	entries = b.haltAtTemporaryRejection(entries)
	var validLines []*batchEntry
	for _, entry := range entries {
		if entry.problem == nil {
			validLines = append(validLines, entry)
		}
	}
	b.appendWithinQuota(validLines)
	return b.bufferResults(b.haltAtTemporaryRejection(entries))
}

// haltAtTemporaryRejection halts an ordered batch at the first entry that the client can retry, and
// returns the entries up to and including that entry. If the batch is not ordered, or has no such
// entry, all entries are returned.
func (b *batchRequest) haltAtTemporaryRejection(entries []*batchEntry) []*batchEntry {
	if !b.preserveOrder {
		return entries
	}
	for i, entry := range entries {
		if entry.isRejectedTemporarily() {
			b.halted.Store(true)
			return entries[:i+1]
		}
	}
	return entries
}

// appendWithinQuota appends the lines' messages to the WAL, up to the number that the account's
// plan allows. Afterward, every line has either a receipt or an error (a problem.Problem).
func (b *batchRequest) appendWithinQuota(lines []*batchEntry) {
	if b.req.rateLimitPermit == nil || len(lines) == 0 {
		b.writeToWAL(lines)
		return
	}

	// Mixed lines share an append only if they all fit below the headrooms of every line.
	var wantedTokens int64
	var leave limiter.HeadroomSet
	for _, entry := range lines {
		wantedTokens += entry.message.QuotaCount()
		entry.headrooms = b.req.headroomsFor(&entry.message)
		leave |= entry.headrooms
	}
	admitted, tokenProblem := b.req.acquireTokens(wantedTokens, leave)

	// Defer chargeOrRefundLines so that it runs even if this function panics. After a panic, a line
	// that has no result yet may already be in the WAL, so the account is charged for that line.
	var linesToWrite []*batchEntry
	defer func() { b.chargeOrRefundLines(linesToWrite) }()

	withTokens := len(lines)
	if tokenProblem != nil {
		withTokens = countLinesCoveredByTokens(lines, admitted)
	}
	withStorage, storageProblem := b.acquireStorageQuota(lines[:withTokens], leave)
	if withStorage < len(lines) && firstRunLength(lines) < len(lines) {
		b.chargeOrRefundLines(nil)
		b.appendEachRun(lines)
		return
	}

	b.rejectOrReplayLines(lines[withTokens:], tokenProblem)
	b.rejectOrReplayLines(lines[withStorage:withTokens], storageProblem)
	linesToWrite = lines[:withStorage]
	b.writeToWAL(linesToWrite)
}

// firstRunLength returns the number of consecutive lines that have the first line's headrooms.
func firstRunLength(lines []*batchEntry) (n int) {
	for n < len(lines) && lines[n].headrooms == lines[0].headrooms {
		n++
	}
	return n
}

// appendEachRun applies the limits to each run of lines separately, so that only the low-priority
// lines are kept out of the headroom. The lines after the one that halts an ordered batch get no
// result.
func (b *batchRequest) appendEachRun(lines []*batchEntry) {
	for len(lines) > 0 {
		n := firstRunLength(lines)
		b.appendWithinQuota(lines[:n])
		if b.preserveOrder && slices.ContainsFunc(lines[:n], (*batchEntry).isRejectedTemporarily) {
			return
		}
		lines = lines[n:]
	}
}

// countLinesCoveredByTokens returns how many lines, counted from the first, can be paid for with
// the given number of rate limit tokens. Each recipient costs one token.
func countLinesCoveredByTokens(lines []*batchEntry, tokens int64) int {
	for i, entry := range lines {
		tokens -= entry.message.QuotaCount()
		if tokens < 0 {
			return i
		}
	}
	return len(lines)
}

// chargeOrRefundLines charges the account for each line that was written to the WAL or may have
// been written. For rejected lines and duplicate lines, it refunds the rate limit tokens and the
// storage quota.
func (b *batchRequest) chargeOrRefundLines(lines []*batchEntry) {
	var chargedTokens, storedUnits int64
	for _, entry := range lines {
		if !entry.receipt.IsIdempotentReplay && !isDefinitelyNotAppended(entry.receipt.Err) {
			chargedTokens += entry.message.QuotaCount()
			storedUnits += storageUnits(&entry.message)
		}
	}
	b.req.rateLimitPermit.ChargeOrRefundTokens(chargedTokens)
	b.req.rateLimitPermit.ChargeOrRefundStorage(storedUnits)
}

// writeToWAL appends the messages of lines to the WAL and waits for their receipts.
func (b *batchRequest) writeToWAL(lines []*batchEntry) {
	if len(lines) == 0 {
		return
	}
	messages := make([]*message.Message, len(lines))
	for i, entry := range lines {
		messages[i] = &entry.message
	}
	appendMessages := b.intake.cfg.WAL.AppendBatch
	if b.preserveOrder {
		appendMessages = b.intake.cfg.WAL.AppendOrdered
	}
	// Ignore the returned error, because each receipt carries the error for its message.
	receipts := make([]message.Receipt, len(lines))
	_ = appendMessages(context.Background(), messages, receipts)
	for i, entry := range lines {
		entry.setReceipt(receipts[i])
		if entry.problem == nil && !entry.receipt.IsIdempotentReplay {
			b.intake.responder.metrics.countAccepted(&entry.message)
		}
	}
}

// rejectOrReplayLines sets the results of lines that exceed a rate limit or quota. If a line's
// idempotency key is already in the WAL, the line gets the result of the original submission. All
// other lines are rejected with limitProblem.
func (b *batchRequest) rejectOrReplayLines(entries []*batchEntry, limitProblem *problem.Problem) {
	for _, entry := range entries {
		key := entry.message.ScopedIdempotencyKey()
		if receipt, found := b.intake.cfg.WAL.LookupIdempotencyKey(key); found {
			entry.setReceipt(receipt)
		} else {
			entry.problem = b.req.scaleRetryAfterByRecipients(limitProblem, &entry.message, 0)
		}
	}
}

func (entry *batchEntry) isRejectedTemporarily() bool {
	return entry.problem != nil && entry.problem.RetryAfter > 0
}

func (entry *batchEntry) setReceipt(r message.Receipt) {
	entry.receipt = r
	if r.Err != nil {
		entry.problem = toProblem(fmt.Errorf("append batch: %w", r.Err))
	}
}

func (b *batchRequest) bufferResults(entries []*batchEntry) error {
	for i, entry := range entries {
		b.responseBuf = strconv.AppendInt(append(b.responseBuf, `{"index":`...), entry.index, 10)
		if entry.problem != nil {
			b.appendProblem(entry.problem)
		} else {
			b.appendReceipt(&entry.receipt)
		}
		if len(b.responseBuf) < resultChunkBytes && i < len(entries)-1 {
			continue
		}
		if ok := b.responses.Append(b.responseBuf); !ok {
			return errClientGone
		}
		b.responseBuf = b.responseBuf[:0]
	}
	return nil
}

func (b *batchRequest) appendReceipt(r *message.Receipt) {
	b.responseBuf = append(b.responseBuf, `,"id":"`...)
	b.responseBuf, _ = r.ID.AppendText(b.responseBuf) // never fails
	b.responseBuf = append(b.responseBuf, `","status":"accepted"`...)
	if r.IsIdempotentReplay {
		b.responseBuf = append(b.responseBuf, `,"replayed":true`...)
	}
	if r.Unreplicated {
		b.responseBuf = append(b.responseBuf, `,"replicas":1`...)
	}
	b.responseBuf = append(b.responseBuf, "}\n"...)
}

func (b *batchRequest) appendProblem(p *problem.Problem) {
	b.intake.responder.recordRejection(b.req, p)
	b.responseBuf = p.AppendJSON(append(b.responseBuf, `,"error":`...), b.req.requestID)
	b.responseBuf = append(b.responseBuf, "}\n"...)
}

// sendResultsLoop reads chunks of results from b.responses and writes them to the client. The
// client must read each chunk within batchIOTimeout.
func (b *batchRequest) sendResultsLoop() error {
	var buffer []byte
	for {
		text, err := b.responses.NextChunk(buffer)
		if err != nil {
			return err
		}
		b.writeHeaderOnce() // an empty batch needs response headers too
		if len(text) == 0 {
			return nil
		}
		err = b.controller.SetWriteDeadline(time.Now().Add(b.intake.batchIOTimeout))
		if err == nil {
			_, err = b.req.w.Write(text)
		}
		if err == nil {
			err = b.controller.Flush()
		}
		if err != nil {
			return fmt.Errorf("write batch results: %w", errors.Join(errClientGone, err))
		}
		buffer = text
	}
}

// writeHeaderOnce sends the response status and headers unless they have already been sent.
func (b *batchRequest) writeHeaderOnce() {
	if b.req.status != 0 {
		return
	}
	b.req.setQuotaHeaders(b.req.rateLimitPermit)
	if b.respondAsync {
		b.req.setHeader("Preference-Applied", preferRespondAsync)
	}
	b.req.setHeader(headerContentType, mediaTypeNDJSON)
	b.req.status = http.StatusOK
	b.req.w.WriteHeader(http.StatusOK)
}
