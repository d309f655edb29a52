package sinktest

import "time"

// Meta's limits for one business phone number (Cloud API, "Throughput", "Pair rate limits" and
// "Customer service windows").
const (
	whatsAppMessagesPerSecond = 80
	whatsAppPairInterval      = 6 * time.Second
	whatsAppPairBurst         = 45
	whatsAppServiceWindow     = 24 * time.Hour
)

// rateLimit is a token bucket that holds burst tokens and gains one per interval.
type rateLimit struct {
	interval time.Duration
	burst    int
}

// whatsAppLimits holds the server's limits and their current usage. It is guarded by
// WhatsAppServer.mu.
type whatsAppLimits struct {
	numberRate, pairRate rateLimit
	// When the business number's token bucket is full again.
	numberFullAt time.Time
	pairFullAt   map[string]time.Time // when each recipient's token bucket is full again
	// When each recipient last sent a message to the business.
	lastInboundAt map[string]time.Time
	// The customer service window is open for every recipient.
	allWindowsOpen bool
	// Number of rejected requests per Graph API error code.
	rejectionsByCode map[int]int
}

func newWhatsAppLimits() whatsAppLimits {
	return whatsAppLimits{numberRate: rateLimit{time.Second / whatsAppMessagesPerSecond, whatsAppMessagesPerSecond}, pairRate: rateLimit{whatsAppPairInterval, whatsAppPairBurst},
		pairFullAt: map[string]time.Time{}, lastInboundAt: map[string]time.Time{}, rejectionsByCode: map[int]int{}}
}

// SetRate overrides the business number's throughput limit, which defaults to 80 messages per
// second with a burst of 80. Tests use it to run the same rules on a scaled clock.
func (w *WhatsAppServer) SetRate(interval time.Duration, burst int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.numberRate = rateLimit{interval, burst}
}

// SetPairRate overrides the per-recipient limit, which defaults to one message every 6 seconds with
// a burst of 45.
func (w *WhatsAppServer) SetPairRate(interval time.Duration, burst int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.pairRate = rateLimit{interval, burst}
}

// OpenServiceWindow simulates an inbound message from the recipient at the given time, which opens
// the 24-hour window in which free-form text may be sent.
func (w *WhatsAppServer) OpenServiceWindow(to string, at time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.lastInboundAt[to] = at
}

// OpenAllServiceWindows permanently opens the customer service window for all recipients.
func (w *WhatsAppServer) OpenAllServiceWindows() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.allWindowsOpen = true
}

// LimitRejections returns how many requests a limit has rejected with the given Graph API error
// code.
func (w *WhatsAppServer) LimitRejections(code int) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.limits.rejectionsByCode[code]
}

// enforceLimits charges a request against the limits. It returns a code of 0 if the request is
// allowed.
func (w *WhatsAppServer) enforceLimits(msg *whatsAppRequest, now time.Time) (status, code int, reason string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	l := &w.limits
	reject := func(status, code int, reason string) (int, int, string) {
		l.rejectionsByCode[code]++
		return status, code, reason
	}
	if msg.Type == "text" && !l.allWindowsOpen && now.Sub(l.lastInboundAt[msg.To]) >= whatsAppServiceWindow {
		return reject(400, 131047, "more than 24 hours have passed since the customer last replied")
	}
	pairFullAt, ok := l.pairRate.take(l.pairFullAt[msg.To], now)
	if !ok {
		return reject(429, 131056, "too many messages from this phone number to the same phone number")
	}
	numberFullAt, ok := l.numberRate.take(l.numberFullAt, now)
	if !ok {
		return reject(400, 130429, "Cloud API message throughput has been reached")
	}
	l.pairFullAt[msg.To], l.numberFullAt = pairFullAt, numberFullAt
	return 0, 0, ""
}

// take removes one token from a bucket that will be full at fullAt, and returns the new time at
// which it will be full (GCRA). It returns false if the bucket is empty.
func (l rateLimit) take(fullAt, now time.Time) (time.Time, bool) {
	if fullAt.Before(now) {
		fullAt = now
	}
	fullAt = fullAt.Add(l.interval)
	return fullAt, fullAt.Sub(now) <= time.Duration(l.burst)*l.interval
}
