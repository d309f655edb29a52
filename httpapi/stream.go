package httpapi

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/httpapi/problem"
	"forebay/raftstate/fairshare"
	"forebay/wal/message"
)

// StreamHub have the latest events of all accounts that have readers. Each reader remembers its
// position among them, so publishing waits for nobody. A reader that falls behind is disconnected,
// and can come back with Last-Event-ID.
type StreamHub struct {
	admission   *admission
	epoch       string         // of this process: event numbers of an earlier one mean nothing here
	readerSlots fairshare.Pool // for readers

	mu            sync.Mutex // guards what follows; nothing is encoded or written under it
	updates       []encodedUpdate
	lastSeq       uint64 // number of the newest event; the numbers have no gaps
	bufferedBytes int    // of all events
	accounts      map[string]*accountStream
}

// Limits for the feeds of one node. Feeds may lose events; callbacks do not.
const (
	maxStreams             = 1024            // at a time; they are shared by account
	maxBufferedUpdates     = 4096            // by which a reader may be behind
	maxBufferedUpdateBytes = 8 << 20         // of these events
	streamRetention        = 5 * time.Minute // how long an account's events outlast its last reader
	streamKeepAliveSeconds = 15              // seconds between signs of life
	streamWriteChunkBytes  = 64 << 10        // of events that are written at once, approximately
)

type encodedUpdate struct {
	account string
	frame   []byte // as it is sent
}

// accountStream belongs to an account that has readers, or had some lately.
type accountStream struct {
	readers        int
	retainUntil    time.Time     // how long events are kept after the last reader has left
	lastEvictedSeq uint64        // number of the account's last event that is no longer kept
	notify         chan struct{} // is closed with the next event
}

func (a *accountStream) isActive(now time.Time) bool {
	return a.readers > 0 || now.Before(a.retainUntil)
}

// streamReader belongs to the request that reads.
type streamReader struct {
	account  string
	stream   *accountStream
	position uint64 // number of the last event that it has read or skipped
}

// closedChan tells readers that there is more at once.
var closedChan = func() <-chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

func newStreamHub(admission *admission) *StreamHub {
	h := &StreamHub{
		admission: admission,
		epoch:     strconv.FormatUint(rand.Uint64(), 36),
		accounts:  make(map[string]*accountStream),
	}
	h.readerSlots.SetSize(maxStreams)
	return h
}

// gapNotice tells a reader that it has missed events.
const gapNotice = "event: gap\n" +
	`data: {"detail":"some events are no longer in memory; list the messages instead"}` + "\n\n"

const mediaTypeEventStream = "text/event-stream"

// Publish sends the new status of messages to the feeds of their accounts. It never waits for a
// reader. There are no events about callbacks and deliveries, as the account has not sent them, nor
// about the beginning of an attempt.
func (h *StreamHub) Publish(records []message.Record) {
	now := time.Now()
	for i := range records {
		r := &records[i]
		if !r.IsDerived() && r.Status != message.Sending && h.isAccountActive(r.Account, now) {
			h.PublishUpdate(r.Account, MessageStatusUpdate(r, now))
		}
	}
}

// serveStream answers GET /v1/events until the client leaves or falls behind, or the appliance drains.
func (h *StreamHub) serveStream(req *apiRequest) error {
	if h.admission.isDraining() {
		return message.ErrClosed
	}
	if req.r.Method == http.MethodHead {
		req.setHeader(headerContentType, mediaTypeEventStream)
		req.writeResponse(http.StatusOK, nil)
		return nil
	}
	reader, noGap := h.subscribe(req.principal.Account, req.r.Header.Get(headerLastEventID))
	if reader == nil {
		const detail = "There are too many feeds of this account or on this appliance."
		return problem.New(problem.Overloaded, detail).WithRetryAfter(10 * time.Second)
	}
	defer h.unsubscribe(reader)
	req.longRunning = true
	req.setHeader(headerContentType, mediaTypeEventStream)
	req.setHeader("Cache-Control", "no-store")
	req.setHeader("X-Accel-Buffering", "no") // otherwise a proxy would hold events back
	name := message.AccountID(req.principal.Account).Name().String()
	preamble := []byte(": status changes of " + name + "\nretry: 2000\n\n")
	if !noGap {
		preamble = append(preamble, gapNotice...)
	}
	req.status = http.StatusOK
	h.streamUpdates(req, reader, preamble)
	return nil
}

// streamUpdates writes events as they come, as long as the key is valid. Each write has a deadline of its
// own.
func (h *StreamHub) streamUpdates(req *apiRequest, reader *streamReader, frames []byte) {
	controller := http.NewResponseController(req.w)
	recheck := time.NewTicker(keyRecheckInterval)
	defer recheck.Stop()
	notify := closedChan
	for checks := 0; ; {
		if err := writeAndFlush(req, controller, frames); err != nil {
			return
		}
		frames = nil
		select {
		case <-notify:
			if frames, notify = h.nextUpdates(reader); notify == nil {
				return // the reader has fallen behind
			}
		case <-recheck.C:
			if p := h.admission.recheckKey(req.r, &req.principal); p != nil {
				return
			}
			if h.admission.cfg.Pressure() >= PressureHigh {
				return // the client may come back when the pressure is over
			}
			checks++
			if checks%streamKeepAliveSeconds == 0 {
				frames = []byte(": alive\n\n")
			}
		case <-h.admission.drainCtx.Done():
			return
		case <-req.r.Context().Done():
			return
		}
	}
}

// baseSeqLocked returns the number before the oldest event's.
func (h *StreamHub) baseSeqLocked() uint64 { return h.lastSeq - uint64(len(h.updates)) }

// isAccountActive reports whether the account has readers, or had some a moment ago.
func (h *StreamHub) isAccountActive(account string, now time.Time) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	a := h.accounts[account]
	return a != nil && a.isActive(now)
}

// PublishUpdate sends an event to the account's feeds.
func (h *StreamHub) PublishUpdate(account string, update StatusUpdate) {
	data, err := json.Marshal(update, json.Deterministic(true))
	if err != nil {
		return // this cannot happen: text that is not UTF-8 was never accepted
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	a := h.accounts[account]
	if a == nil {
		return
	}
	h.lastSeq++
	frame := fmt.Appendf(nil, "id: %s-%d\nevent: %s\ndata: %s\n\n", h.epoch, h.lastSeq, update.Type, data)
	h.updates = append(h.updates, encodedUpdate{account, frame})
	h.bufferedBytes += len(frame)
	for len(h.updates) > maxBufferedUpdates || h.bufferedBytes > maxBufferedUpdateBytes {
		h.evictOldestLocked()
	}
	close(a.notify)
	a.notify = make(chan struct{})
}

func (h *StreamHub) evictOldestLocked() {
	oldest := h.updates[0]
	if a := h.accounts[oldest.account]; a != nil {
		a.lastEvictedSeq = max(a.lastEvictedSeq, h.baseSeqLocked()+1)
	}
	h.bufferedBytes -= len(oldest.frame)
	h.updates[0] = encodedUpdate{}
	h.updates = h.updates[1:]
}

// nextUpdates returns the account's next events, and a channel that is closed when there are more. If
// events are missing, because the reader has fallen behind, that channel is nil.
func (h *StreamHub) nextUpdates(r *streamReader) (frames []byte, notify <-chan struct{}) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if r.position < r.stream.lastEvictedSeq {
		return nil, nil
	}
	r.position = max(r.position, h.baseSeqLocked())
	for _, e := range h.updates[r.position-h.baseSeqLocked():] {
		if len(frames) >= streamWriteChunkBytes {
			return frames, closedChan
		}
		r.position++
		if e.account == r.account {
			frames = append(frames, e.frame...)
		}
	}
	return frames, r.stream.notify
}

// subscribe adds a reader of the events after the one with the id since or, without an id, of new
// ones. If there are too many readers, it returns none. known is false if events after since may be
// missing.
func (h *StreamHub) subscribe(account, lastEventID string) (r *streamReader, noGap bool) {
	if !h.readerSlots.TryAcquire(account, 1) {
		return nil, false
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	// Accounts whose readers left long ago are forgotten: their latest events were not kept.
	now := time.Now()
	maps.DeleteFunc(h.accounts, func(_ string, a *accountStream) bool { return !a.isActive(now) })
	a := h.accounts[account]
	if a == nil { // an event without a text stands for those that were not kept
		h.lastSeq++
		h.updates = append(h.updates, encodedUpdate{account: account})
		a = &accountStream{notify: make(chan struct{}), lastEvictedSeq: h.lastSeq}
		h.accounts[account] = a
	}
	a.readers++
	r = &streamReader{account, a, h.lastSeq}
	epoch, seqText, _ := strings.Cut(lastEventID, "-")
	n, err := strconv.ParseUint(seqText, 10, 64)
	if epoch != h.epoch || err != nil || n > h.lastSeq {
		return r, lastEventID == ""
	}
	r.position = max(n, a.lastEvictedSeq)
	return r, r.position == n
}

func (h *StreamHub) unsubscribe(r *streamReader) {
	h.readerSlots.Release(r.account, 1)
	h.mu.Lock()
	defer h.mu.Unlock()
	r.stream.readers--
	r.stream.retainUntil = time.Now().Add(streamRetention)
}

func writeAndFlush(req *apiRequest, controller *http.ResponseController, frames []byte) error {
	if len(frames) == 0 {
		return nil
	}
	_ = controller.SetWriteDeadline(time.Now().Add(streamWriteTimeout)) // if this fails, the write does, too
	if _, err := req.w.Write(frames); err != nil {
		return err
	}
	return controller.Flush()
}
