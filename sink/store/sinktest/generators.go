package sinktest

import (
	"slices"
	"time"
	"unicode/utf8"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// genText generates text that is allowed in a message: any valid UTF-8 except NUL, which the API
// rejects.
func genText(maxRunes int) *rapid.Generator[string] {
	runes := rapid.OneOf(rapid.Rune(),
		rapid.RuneFrom([]rune{'a', '\'', '"', '\\', '{', ',', '\n', '\t', 'é', '世', '😀', '\u0301', '\u200b', '\ufffd',
			'\U0010ffff'}))
	return rapid.StringOfN(runes.Filter(func(r rune) bool { return r != 0 && utf8.ValidRune(r) }), 0, maxRunes, -1)
}

// genTime generates a time with millisecond precision, or the zero time.
func genTime() *rapid.Generator[time.Time] {
	return rapid.Custom(func(t *rapid.T) time.Time {
		if rapid.Bool().Draw(t, "none") {
			return time.Time{}
		}
		return time.UnixMilli(rapid.Int64Range(1, 4_000_000_000_000).Draw(t, "ms")).UTC()
	})
}

// genMessage generates a message for the account, without an idempotency key.
func genMessage(account string) *rapid.Generator[message.Message] {
	return rapid.Custom(func(t *rapid.T) message.Message {
		m := message.Message{
			Account:     account,
			Channel:     rapid.SampledFrom(message.Channels).Draw(t, "channel"),
			Priority:    message.Priority(rapid.IntRange(0, message.NumPriorities-1).Draw(t, "priority")),
			Test:        rapid.Bool().Draw(t, "test"),
			IsTestEvent: rapid.Bool().Draw(t, "test event"),
			To:          genText(40).Draw(t, "to"),
			Subject:     genText(40).Draw(t, "subject"),
			Body:        genText(200).Draw(t, "body"),
			HTML:        genText(40).Draw(t, "html"),
			SendAt:      genTime().Draw(t, "send at"),
			TTL:         time.Duration(rapid.Int64Range(0, 2_592_000).Draw(t, "ttl")) * time.Second,
			ClientRef:   genText(20).Draw(t, "client ref"),
			Metadata:    message.MetadataFromMap(rapid.MapOfN(genText(10), genText(10), 0, 4).Draw(t, "metadata")),
			CallbackURL: genText(40).Draw(t, "callback url"),
			TraceParent: genText(20).Draw(t, "traceparent"),
			RequestID:   genText(20).Draw(t, "request id"),
		}
		if rapid.Bool().Draw(t, "template") {
			m.Parts = &message.ChannelFields{Template: &message.Template{
				Name:       genText(10).Draw(t, "template name"),
				Language:   genText(5).Draw(t, "language"),
				Parameters: rapid.SliceOfN(genText(10), 0, 4).Draw(t, "parameters"),
			}, ReplyTo: genText(10).Draw(t, "reply to")}
		}
		return m
	})
}

// genState generates a delivery state for a message that is about to be inserted into the store. A
// message may already have a delivery state at that point, because it can be sent while it is still
// only in the WAL.
func genState() *rapid.Generator[message.State] {
	return rapid.Custom(func(t *rapid.T) message.State {
		s := message.State{
			Status: rapid.SampledFrom([]message.Status{message.Queued, message.Sending, message.Sent, message.Delivered,
				message.Read, message.Undelivered, message.Failed, message.Rejected, message.Canceled, message.Expired,
				message.Suppressed,
				message.Scheduled}).Draw(t, "status"),
			ScheduledAt:     genTime().Draw(t, "scheduled"),
			SentAt:          genTime().Draw(t, "sent"),
			DeliveredAt:     genTime().Draw(t, "delivered"),
			ReadAt:          genTime().Draw(t, "read"),
			FailedAt:        genTime().Draw(t, "failed"),
			NextAttemptAt:   genTime().Draw(t, "next attempt"),
			HoldReason:      genText(20).Draw(t, "hold reason"),
			ProviderID:      genText(20).Draw(t, "provider id"),
			CurrentProvider: genText(10).Draw(t, "current provider"),
		}
		if rapid.Bool().Draw(t, "error") {
			s.Error = &message.Failure{Code: genText(10).Draw(t, "code"), Category: genText(10).Draw(t, "category"),
				Retryable: rapid.Bool().Draw(t, "retryable"), ChannelCode: genText(10).Draw(t, "channel code"),
				Message: genText(40).Draw(t, "message")}
		}
		for n := range rapid.IntRange(0, 3).Draw(t, "attempts") {
			s.Attempts = append(s.Attempts, message.Attempt{Number: n + 1,
				At:      time.UnixMilli(rapid.Int64Range(1, 4_000_000_000_000).Draw(t, "at")).UTC(),
				Outcome: genText(10).Draw(t, "outcome"), ChannelCode: genText(10).Draw(t, "channel code"),
				Duration: time.Duration(rapid.Int64Range(0, 100_000_000).Draw(t, "µs")) * time.Microsecond,
				Cause:    genText(40).Draw(t, "cause")})
		}
		return s
	})
}

// archiveMessage returns a minimal message on the archive channel.
func archiveMessage(account string) message.Message {
	return message.Message{Account: account, Channel: message.ChannelArchive, Priority: message.Normal, Body: "hello"}
}

// messageWithIdempotencyKey returns an archiveMessage with an idempotency key.
func messageWithIdempotencyKey(account, key string) message.Message {
	m := archiveMessage(account)
	m.IdempotencyKey = key
	m.Fingerprint = m.PayloadFingerprint()
	return m
}

// whatsAppMessage returns a minimal WhatsApp message.
func whatsAppMessage(account string) message.Message {
	m := archiveMessage(account)
	m.Channel, m.To = message.ChannelWhatsApp, "+4915112345678"
	return m
}

// webhookMessage returns a minimal webhook message to https://destination.
func webhookMessage(account, destination string) message.Message {
	return message.Message{Account: account, Channel: message.ChannelWebhook, Priority: message.Normal,
		To: "https://" + destination, Body: "hello"}
}

// eventMessage returns an event that fans out to the given endpoints.
func eventMessage(account string, endpoints ...string) message.Message {
	return message.Message{Account: account, Channel: message.ChannelWebhook, Priority: message.Normal,
		Type:        "invoice.paid",
		EndpointIDs: endpoints, Body: `{"total":12}`, Parts: &message.ChannelFields{BodyIsJSON: true},
		TraceParent: "00-1-2-01", RequestID: "r",
		TTL: time.Hour, CallbackURL: "webhook:callback", ClientRef: "ref " + account}
}

// recentTime is a time in the recent past. A message that was sent at recentTime can still receive
// delivery reports from its provider.
var recentTime = sim.StartTime.Add(-time.Hour)

// recentTimePlusMillis returns the time ms milliseconds after recentTime.
func recentTimePlusMillis(ms int64) time.Time {
	return recentTime.Add(time.Duration(ms) * time.Millisecond)
}

// sentState returns the state that Forebay records when a provider has accepted a message.
func sentState(providerID string) message.State {
	return message.State{Status: message.Sent, SentAt: recentTimePlusMillis(10), ProviderID: providerID,
		Attempts: []message.Attempt{
			{Number: 1, At: recentTimePlusMillis(5), Outcome: "sent", ChannelCode: "200",
				Duration: 1500 * time.Microsecond},
		}}
}

// withAttempt returns a copy of s with the given status and one more attempt.
func withAttempt(s message.State, status message.Status, outcome string) message.State {
	s.Status = status
	s.Attempts = append(slices.Clone(s.Attempts), message.Attempt{
		Number: len(s.Attempts) + 1, At: recentTimePlusMillis(int64(len(s.Attempts))), Outcome: outcome,
	})
	return s
}
