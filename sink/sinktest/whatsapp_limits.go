package sinktest

import "time"

// What Meta lets one business phone number do (Cloud API, "Throughput", "Pair
// rate limits" and "Customer service windows").
const (
	whatsAppMessagesPerSecond = 80
	whatsAppPairInterval      = 6 * time.Second
	whatsAppPairBurst         = 45
	whatsAppServiceWindow     = 24 * time.Hour
)

// rateLimit is one in so long, beyond a burst.
type rateLimit struct {
	interval time.Duration
	burst    int
}

// whatsAppLimits are those limits and how far each is used up. WhatsApp.mu guards
// them.
type whatsAppLimits struct {
	numberRate, pairRate rateLimit
	numberFullAt         time.Time            // when the number's bucket is whole again
	pairFullAt           map[string]time.Time // and those of recipients
	lastInboundAt        map[string]time.Time // when a recipient wrote last
	allWindowsOpen       bool                 // all have written just now
	rejectionsByCode     map[int]int          // refusals, by code
}

func newWhatsAppLimits() whatsAppLimits {
	return whatsAppLimits{numberRate: rateLimit{time.Second / whatsAppMessagesPerSecond, whatsAppMessagesPerSecond}, pairRate: rateLimit{whatsAppPairInterval, whatsAppPairBurst},
		pairFullAt: map[string]time.Time{}, lastInboundAt: map[string]time.Time{}, rejectionsByCode: map[int]int{}}
}

// SetRate gives the number another pace than a message in an 80th of a second
// beyond a burst of 80, and SetPairRate a recipient another one than a message in
// 6 s beyond a burst of 45: the same rules in scaled time.
func (w *WhatsAppServer) SetRate(interval time.Duration, burst int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.numberRate = rateLimit{interval, burst}
}

// SetPairRate is described at SetRate.
func (w *WhatsAppServer) SetPairRate(interval time.Duration, burst int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.pairRate = rateLimit{interval, burst}
}

// OpenServiceWindow opens the window of 24 hours in which the recipient may be sent text.
func (w *WhatsAppServer) OpenServiceWindow(to string, at time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.lastInboundAt[to] = at
}

// OpenAllServiceWindows opens the windows of all recipients for good.
func (w *WhatsAppServer) OpenAllServiceWindows() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.allWindowsOpen = true
}

// LimitRejections counts the calls that a limit refused, by Meta's code.
func (w *WhatsAppServer) LimitRejections(code int) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.limits.rejectionsByCode[code]
}

// enforceLimits holds a call to the limits; code 0: it may be taken.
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

// take takes one from a bucket that is whole again at full, and says when it is
// then (GCRA); false means it is empty.
func (l rateLimit) take(fullAt, now time.Time) (time.Time, bool) {
	if fullAt.Before(now) {
		fullAt = now
	}
	fullAt = fullAt.Add(l.interval)
	return fullAt, fullAt.Sub(now) <= time.Duration(l.burst)*l.interval
}
