package reports

import (
	"cmp"
	"strings"
	"sync"
	"time"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// An account can learn the report URLs and unsubscribe links of its own messages, and call them
// itself. Its plan's rate cannot simply apply to such requests: a scheduled campaign's reports come
// much faster, and Twilio gives up on a report after 15 seconds. The message has counted against
// the plan, so it pays for its first requests. Only the rest count against the account's limit.

const (
	// freeRequestsPerMessage is well above the number of reports that a provider sends.
	freeRequestsPerMessage = 20
	// maxCountedHooks is the capacity of each of messageHookCounts' maps, which then take about
	// 8 MiB together. A message that has been forgotten pays for its requests again.
	maxCountedHooks = 32 << 10
)

// messageHook identifies a kind of request about one message. The kinds are counted separately, so
// that a scanner that opens an unsubscribe link does not use up the recipient's requests.
type messageHook struct {
	id   message.ID
	kind hookKind
}

type hookKind uint8

const (
	hookReport hookKind = iota
	hookUnsubscribePage
	hookUnsubscribe
)

type hookCount struct {
	account string // empty if the message or its account is unknown
	count   int
}

// messageHookCounts counts the requests that have been served. Those that fail are not counted, so
// a request is rejected only after many like it have taken effect. The zero value is ready to use.
type messageHookCounts struct {
	mu sync.Mutex
	// When newer is full, it replaces older.
	newer, older map[messageHook]hookCount
}

func (c *messageHookCounts) get(hook messageHook) hookCount {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.getLocked(hook)
}

func (c *messageHookCounts) getLocked(hook messageHook) hookCount {
	if served, found := c.newer[hook]; found {
		return served
	}
	return c.older[hook]
}

// add counts a request about a message of the given account, which is empty if the request could not
// find out.
func (c *messageHookCounts) add(hook messageHook, account string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	served := c.getLocked(hook)
	if c.newer == nil || len(c.newer) >= maxCountedHooks {
		c.newer, c.older = map[messageHook]hookCount{}, c.newer
	}
	c.newer[hook] = hookCount{cmp.Or(strings.Clone(account), served.account), served.count + 1}
}

// openReports limits the requests in progress at each message's report URL, which
// messageHookCounts has not counted yet. The zero value is ready to use.
type openReports struct {
	mu     sync.Mutex
	counts map[message.ID]int
}

func (w *openReports) tryAdd(id message.ID) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.counts[id] == freeRequestsPerMessage {
		return false
	}
	if w.counts == nil {
		w.counts = map[message.ID]int{}
	}
	w.counts[id]++
	return true
}

func (w *openReports) remove(id message.ID) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.counts[id]--; w.counts[id] == 0 {
		delete(w.counts, id)
	}
}

// admitMessageHook decides whether a request may use the store. It returns a problem.RateLimited
// error if not. The requests about all unknown messages share one limit, which is the lowest.
func (h *Handler) admitMessageHook(hook messageHook) error {
	served := h.messageHookCounts.get(hook)
	if served.count < freeRequestsPerMessage {
		return nil
	}
	if retryAfter := h.cfg.Limiter.AdmitHookRequest(served.account); retryAfter > 0 {
		return rateLimitProblem("There have been too many requests about this message.", retryAfter)
	}
	return nil
}

func rateLimitProblem(detail string, retryAfter time.Duration) error {
	return problem.New(problem.RateLimited, detail).WithRetryAfter(retryAfter)
}

func isRateLimited(err error) bool {
	p, ok := problem.FromError(err)
	return ok && p.Code == problem.RateLimited
}
