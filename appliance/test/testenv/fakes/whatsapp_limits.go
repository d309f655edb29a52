package fakes

import "time"

// The limits that Meta applies to one business phone number. See "Throughput", "Pair rate limits"
// and "Customer service windows" in the Cloud API documentation.
const (
	whatsAppMessagesPerSecond = 80
	whatsAppRecipientInterval = 6 * time.Second
	whatsAppRecipientBurst    = 45
	whatsAppServiceWindow     = 24 * time.Hour
)

// tokenBucket is a token bucket that holds burst tokens and gains one per refillInterval.
type tokenBucket struct {
	refillInterval time.Duration
	burst          int
}

// whatsAppLimits holds the server's limits and their current usage. It is guarded by
// WhatsAppServer.mu.
type whatsAppLimits struct {
	senderNumberBucket, recipientBucket tokenBucket
	// senderBucketFullAt is when the token bucket of the sending phone number will be full again.
	senderBucketFullAt    time.Time
	recipientBucketFullAt map[string]time.Time // when each recipient's token bucket is full again
	// When each recipient last sent a message to the business.
	lastInboundAt map[string]time.Time
	// allServiceWindowsOpen means that WhatsApp's 24-hour customer service window is open for every
	// recipient.
	allServiceWindowsOpen bool
	// Number of rejected requests per Graph API error code.
	rejectionsByCode map[int]int
}

func newWhatsAppLimits() whatsAppLimits {
	return whatsAppLimits{senderNumberBucket: tokenBucket{
		time.Second / whatsAppMessagesPerSecond, whatsAppMessagesPerSecond,
	}, recipientBucket: tokenBucket{whatsAppRecipientInterval, whatsAppRecipientBurst},
		recipientBucketFullAt: map[string]time.Time{}, lastInboundAt: map[string]time.Time{},
		rejectionsByCode: map[int]int{}}
}

// SetRateLimit overrides the throughput limit of the sending phone number, so that one message is
// allowed per interval, with the given burst. The default is 80 messages per second with a burst of
// 80.
func (w *WhatsAppServer) SetRateLimit(interval time.Duration, burst int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.senderNumberBucket = tokenBucket{interval, burst}
}

// SetRecipientRateLimit overrides the per-recipient limit, which defaults to one message every 6
// seconds with a burst of 45.
func (w *WhatsAppServer) SetRecipientRateLimit(interval time.Duration, burst int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.recipientBucket = tokenBucket{interval, burst}
}

// OpenCustomerServiceWindow simulates an inbound message from the recipient at the given time,
// which opens the 24-hour window in which free-form text may be sent.
func (w *WhatsAppServer) OpenCustomerServiceWindow(to string, at time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.lastInboundAt[to] = at
}

// OpenAllServiceWindows permanently opens the customer service window for all recipients.
func (w *WhatsAppServer) OpenAllServiceWindows() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.limits.allServiceWindowsOpen = true
}

// LimitRejectionCount returns how many requests the fake server has rejected for exceeding a limit.
// It counts only the rejections with the given Graph API error code.
func (w *WhatsAppServer) LimitRejectionCount(code int) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.limits.rejectionsByCode[code]
}

// enforceLimits counts a request toward the fake server's rate limits. The returned error code is 0
// if the request is allowed.
func (w *WhatsAppServer) enforceLimits(msg *whatsAppRequest, now time.Time) (status, code int, reason string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	l := &w.limits
	reject := func(status, code int, reason string) (int, int, string) {
		l.rejectionsByCode[code]++
		return status, code, reason
	}
	if msg.Type == "text" && !l.allServiceWindowsOpen &&
		now.Sub(l.lastInboundAt[msg.recipient()]) >= whatsAppServiceWindow {
		return reject(400, 131047, "more than 24 hours have passed since the customer last replied")
	}
	recipientBucketFullAt, ok := l.recipientBucket.takeToken(l.recipientBucketFullAt[msg.recipient()], now)
	if !ok {
		return reject(429, 131056, "too many messages from this phone number to the same phone number")
	}
	numberFullAt, ok := l.senderNumberBucket.takeToken(l.senderBucketFullAt, now)
	if !ok {
		return reject(400, 130429, "Cloud API message throughput has been reached")
	}
	l.recipientBucketFullAt[msg.recipient()], l.senderBucketFullAt = recipientBucketFullAt, numberFullAt
	return 0, 0, ""
}

// takeToken removes one token from a token bucket, using the generic cell rate algorithm (GCRA).
// The bucket is represented by fullAt, the time at which it will be full again. takeToken returns
// the new value of fullAt, or false if the bucket is empty.
func (l tokenBucket) takeToken(fullAt, now time.Time) (time.Time, bool) {
	if fullAt.Before(now) {
		fullAt = now
	}
	fullAt = fullAt.Add(l.refillInterval)
	return fullAt, fullAt.Sub(now) <= time.Duration(l.burst)*l.refillInterval
}
