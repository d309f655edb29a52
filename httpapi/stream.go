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

// Feeds have the latest events of all accounts that have readers. Each reader remembers its
// position among them, so publishing waits for nobody. A reader that falls behind is disconnected,
// and can come back with Last-Event-ID.
type Feeds struct {
	admission *admission
	epoch     string         // of this process: event numbers of an earlier one mean nothing here
	places    fairshare.Pool // for readers

	mu       sync.Mutex // guards what follows; nothing is encoded or written under it
	events   []feedEvent
	last     uint64 // number of the newest event; the numbers have no gaps
	bytes    int    // of all events
	accounts map[string]*accountFeed
}

// Limits for the feeds of one node. Feeds may lose events; callbacks do not.
const (
	mostFeeds      = 1024            // at a time; they are shared by account
	feedEvents     = 4096            // by which a reader may be behind
	feedBytes      = 8 << 20         // of these events
	feedMemory     = 5 * time.Minute // how long an account's events outlast its last reader
	feedKeepAlive  = 15              // seconds between signs of life
	feedWriteBytes = 64 << 10        // of events that are written at once, approximately
)

type feedEvent struct {
	account string
	text    []byte // as it is sent
}

// accountFeed belongs to an account that has readers, or had some lately.
type accountFeed struct {
	readers   int
	until     time.Time     // how long events are kept after the last reader has left
	forgotten uint64        // number of the account's last event that is no longer kept
	more      chan struct{} // is closed with the next event
}

func (a *accountFeed) wanted(now time.Time) bool { return a.readers > 0 || now.Before(a.until) }

// feedReader belongs to the request that reads.
type feedReader struct {
	account string
	feed    *accountFeed
	at      uint64 // number of the last event that it has read or skipped
}

// ready tells readers that there is more at once.
var ready = func() <-chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

func newFeeds(who *admission) *Feeds {
	f := &Feeds{
		admission: who,
		epoch:     strconv.FormatUint(rand.Uint64(), 36),
		accounts:  make(map[string]*accountFeed),
	}
	f.places.SetSize(mostFeeds)
	return f
}

// eventGap tells a reader that it has missed events.
const eventGap = "event: gap\n" +
	`data: {"detail":"some events are no longer in memory; list the messages instead"}` + "\n\n"

const typeEvents = "text/event-stream"

// Publish sends the new status of messages to the feeds of their accounts. It never waits for a
// reader. There are no events about callbacks and deliveries, as the account has not sent them, nor
// about the beginning of an attempt.
func (f *Feeds) Publish(records []message.Record) {
	now := time.Now()
	for i := range records {
		r := &records[i]
		if !r.IsDerived() && r.Status != message.Sending && f.wanted(r.Account, now) {
			f.PublishEvent(r.Account, EventOf(r, now))
		}
	}
}

// serve answers GET /v1/events until the client leaves or falls behind, or the appliance drains.
func (f *Feeds) serve(x *exchange) error {
	if f.admission.draining() {
		return message.ErrClosed
	}
	if x.r.Method == http.MethodHead {
		x.set(headerContentType, typeEvents)
		x.write(http.StatusOK, nil)
		return nil
	}
	reader, known := f.subscribe(x.who.Account, x.r.Header.Get(headerLastEventID))
	if reader == nil {
		const detail = "There are too many feeds of this account or on this appliance."
		return problem.New(problem.Overloaded, detail).WithRetryAfter(10 * time.Second)
	}
	defer f.leave(reader)
	x.waited = true
	x.set(headerContentType, typeEvents)
	x.set("Cache-Control", "no-store")
	x.set("X-Accel-Buffering", "no") // otherwise a proxy would hold events back
	name := message.AccountID(x.who.Account).Name().String()
	begin := []byte(": status changes of " + name + "\nretry: 2000\n\n")
	if !known {
		begin = append(begin, eventGap...)
	}
	x.status = http.StatusOK
	f.feed(x, reader, begin)
	return nil
}

// feed writes events as they come, as long as the key is valid. Each write has a deadline of its
// own.
func (f *Feeds) feed(x *exchange, reader *feedReader, text []byte) {
	control := http.NewResponseController(x.w)
	recheck := time.NewTicker(keyRecheck)
	defer recheck.Stop()
	more := ready
	for checks := 0; ; {
		if err := writeEvents(x, control, text); err != nil {
			return
		}
		text = nil
		select {
		case <-more:
			if text, more = f.next(reader); more == nil {
				return // the reader has fallen behind
			}
		case <-recheck.C:
			if p := f.admission.recheckKey(x.r, &x.who); p != nil {
				return
			}
			if f.admission.cfg.Pressure() >= PressureHigh {
				return // the client may come back when the pressure is over
			}
			checks++
			if checks%feedKeepAlive == 0 {
				text = []byte(": alive\n\n")
			}
		case <-f.admission.drainCtx.Done():
			return
		case <-x.r.Context().Done():
			return
		}
	}
}

// beforeLocked returns the number before the oldest event's.
func (f *Feeds) beforeLocked() uint64 { return f.last - uint64(len(f.events)) }

// wanted reports whether the account has readers, or had some a moment ago.
func (f *Feeds) wanted(account string, now time.Time) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	a := f.accounts[account]
	return a != nil && a.wanted(now)
}

// PublishEvent sends an event to the account's feeds.
func (f *Feeds) PublishEvent(account string, e Event) {
	data, err := json.Marshal(e, json.Deterministic(true))
	if err != nil {
		return // this cannot happen: text that is not UTF-8 was never accepted
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	a := f.accounts[account]
	if a == nil {
		return
	}
	f.last++
	text := fmt.Appendf(nil, "id: %s-%d\nevent: %s\ndata: %s\n\n", f.epoch, f.last, e.Type, data)
	f.events = append(f.events, feedEvent{account, text})
	f.bytes += len(text)
	for len(f.events) > feedEvents || f.bytes > feedBytes {
		f.forgetLocked()
	}
	close(a.more)
	a.more = make(chan struct{})
}

func (f *Feeds) forgetLocked() {
	oldest := f.events[0]
	if a := f.accounts[oldest.account]; a != nil {
		a.forgotten = max(a.forgotten, f.beforeLocked()+1)
	}
	f.bytes -= len(oldest.text)
	f.events[0] = feedEvent{}
	f.events = f.events[1:]
}

// next returns the account's next events, and a channel that is closed when there are more. If
// events are missing, because the reader has fallen behind, that channel is nil.
func (f *Feeds) next(r *feedReader) (text []byte, more <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if r.at < r.feed.forgotten {
		return nil, nil
	}
	r.at = max(r.at, f.beforeLocked())
	for _, e := range f.events[r.at-f.beforeLocked():] {
		if len(text) >= feedWriteBytes {
			return text, ready
		}
		r.at++
		if e.account == r.account {
			text = append(text, e.text...)
		}
	}
	return text, r.feed.more
}

// subscribe adds a reader of the events after the one with the id since or, without an id, of new
// ones. If there are too many readers, it returns none. known is false if events after since may be
// missing.
func (f *Feeds) subscribe(account, since string) (r *feedReader, known bool) {
	if !f.places.TryAcquire(account, 1) {
		return nil, false
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	// Accounts whose readers left long ago are forgotten: their latest events were not kept.
	now := time.Now()
	maps.DeleteFunc(f.accounts, func(_ string, a *accountFeed) bool { return !a.wanted(now) })
	a := f.accounts[account]
	if a == nil { // an event without a text stands for those that were not kept
		f.last++
		f.events = append(f.events, feedEvent{account: account})
		a = &accountFeed{more: make(chan struct{}), forgotten: f.last}
		f.accounts[account] = a
	}
	a.readers++
	r = &feedReader{account, a, f.last}
	epoch, number, _ := strings.Cut(since, "-")
	n, err := strconv.ParseUint(number, 10, 64)
	if epoch != f.epoch || err != nil || n > f.last {
		return r, since == ""
	}
	r.at = max(n, a.forgotten)
	return r, r.at == n
}

func (f *Feeds) leave(r *feedReader) {
	f.places.Release(r.account, 1)
	f.mu.Lock()
	defer f.mu.Unlock()
	r.feed.readers--
	r.feed.until = time.Now().Add(feedMemory)
}

func writeEvents(x *exchange, control *http.ResponseController, text []byte) error {
	if len(text) == 0 {
		return nil
	}
	_ = control.SetWriteDeadline(time.Now().Add(writeMargin)) // if this fails, the write does, too
	if _, err := x.w.Write(text); err != nil {
		return err
	}
	return control.Flush()
}
