package message

import (
	"fmt"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv/golden"
	"forebay/wal/compat"
)

func TestGoldenFormat(t *testing.T) {
	describeChannels := func(g *golden.File, v int) {
		for _, c := range Channels {
			if c.FormatVersion() == v {
				g.Value("channel "+c.String(), int(c))
			}
		}
	}
	golden.Check(t, compat.V1, func(g *golden.File) {
		describeChannels(g, compat.V1)
		for s := Accepted; s.Valid(); s++ {
			g.Value("status "+s.String(), int(s))
		}
		for p := range Priority(NumPriorities) {
			g.Value("priority "+p.String(), int(p))
		}
		g.Value("modes", LiveOnly, TestOnly)
		g.Value("suppression reasons", SuppressionReasons)
		g.Value("ID", goldenID(1))
		g.Value("ID of an event's delivery", goldenID(1).deliveryID(2))
		g.Bytes("idempotency keys of resends",
			[]byte(resendKeyPrefix), []byte(forcedResendKeyPrefix))
		g.JSON("sizes", []Size{1, 1000, 3 << 20})

		messages := []Message{
			goldenMessage(), {Test: true}, {IsCallback: true, Parts: &ChannelFields{}},
		}
		for _, m := range messages {
			g.Bytes("message", m.AppendEncoded(nil))
			g.Value("fingerprint, at every format version",
				fmt.Sprintf("%x", m.PayloadFingerprint()))
		}
		for _, s := range []State{goldenState(), {Status: Queued, MaybeSent: true}} {
			g.Bytes("state", s.AppendEncoded(nil))
		}
		g.JSON("record in an RPC", Record{
			ID: goldenID(1), Seq: 2, AcceptanceTime: ClockReading{Wall: 3, Node: 4},
			State:       State{Status: Queued, HoldCause: "cause"},
			Destination: "destination", AgeSinceAcceptance: 5,
		})
		g.Shape("record", wireRecord{})
		// PostgreSQL stores these types as JSON.
		g.Shape("parts", ChannelFields{})
		g.Shape("attempt", Attempt{})
		g.Shape("error", Failure{})
	})
	golden.Check(t, compat.V2, func(g *golden.File) {
		s := State{Status: Sent, RecipientStates: []RecipientState{
			{Address: "to", Status: Sent}, {"cc", Failed, goldenState().Error},
		}}
		g.Bytes("state", s.AppendEncoded(nil))
		for _, e := range []ReportExpectation{ReportNotExpected, ReportExpected} {
			s = State{Status: Sent, ReportExpectation: e, CurrentProvider: "fallback"}
			g.Bytes("state", s.AppendEncoded(nil))
		}
	})
	golden.Check(t, compat.V3, func(g *golden.File) { describeChannels(g, compat.V3) })
	golden.Check(t, compat.V4, func(g *golden.File) {
		s := State{Status: Sent, Pricing: &Pricing{Billable: true, Category: "marketing", Type: "regular"}}
		g.Bytes("state", s.AppendEncoded(nil))
		for _, m := range []Message{{HasFallback: true, Fallback: goldenFallback()}, {IsFallback: true}} {
			g.Bytes("message of a pair", m.AppendEncoded(nil))
			g.Value("its fingerprint", fmt.Sprintf("%x", m.PayloadFingerprint()))
		}
		g.Value("ID of a fallback", goldenID(1).FallbackID())
		g.Shape("pricing", Pricing{})
		push := Message{Channel: ChannelHTTP, Parts: &ChannelFields{Data: map[string]string{"b": "2", "a": "1"}}}
		g.Bytes("message with data", push.AppendEncoded(nil))
		g.Value("fingerprint with data", fmt.Sprintf("%x", push.PayloadFingerprint()))
	})
}

func TestNewFieldsDeclareTheirFormatVersion(t *testing.T) {
	golden.CheckFieldCounts(t, golden.FieldCounts{compat.V1: 86, compat.V2: 11, compat.V4: 8}, Message{}, State{})
}

func TestEveryFieldIsEncoded(t *testing.T) {
	want := Record{Message: goldenMessage(), State: goldenState()}
	want.Parts.Template.Components = []byte("[1]") // the encoding removes spaces
	want.Fallback = goldenFallback()
	golden.FillNewFields(&want)
	got, err := Entry{
		Payload: want.Message.AppendEncoded(nil), EncodedState: want.State.AppendEncoded(nil),
	}.Record()
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(err, diff)
	}
}

// A field that Merge misses would be lost whenever a store merges an outcome or a report.
func TestMergeKeepsEveryStoredField(t *testing.T) {
	want := goldenState()
	want.Status, want.Hold = Queued, nil
	golden.FillNewFields(&want)
	if diff := cmp.Diff(want, State{Status: Queued}.Merge(want)); diff != "" {
		t.Error(diff)
	}
}

// A field that the fingerprint misses would let a different message pass as a retry.
func TestFingerprintCoversEveryPayloadField(t *testing.T) {
	excluded := []string{
		"IdempotencyKey", "Fingerprint", "TraceParent", "RequestID", "EndpointIDs", "TTL",
	}
	full := goldenMessage()
	full.Fallback = goldenFallback()
	golden.FillNewFields(&full)
	for field := range reflect.TypeFor[Message]().Fields() {
		m := full
		value := reflect.ValueOf(&m).Elem().FieldByIndex(field.Index)
		if value.IsZero() {
			t.Errorf("this test's message does not set %s", field.Name)
		}
		value.SetZero()
		isHashed := m.PayloadFingerprint() != full.PayloadFingerprint()
		if isHashed == slices.Contains(excluded, field.Name) {
			t.Errorf("the fingerprint covers %s: got %v", field.Name, isHashed)
		}
	}
}

func goldenFallback() *Message {
	return &Message{Channel: ChannelSMS, To: "to", Body: "body", TTL: time.Hour}
}

func goldenTime(n int64) time.Time { return time.UnixMilli(1_800_000_000_000 + n).UTC() }

func goldenID(n uint64) ID { return NewID(1_800_000_000_000, 5, 6, Low, n) }

// goldenMessage sets every field of format version 1.
func goldenMessage() Message {
	return Message{
		Account: "account", Channel: ChannelWebhook, Priority: High,
		Test: true, IsCallback: true, IsTestEvent: true,
		Type: "type", EndpointIDs: []string{"ep1", "ep2"}, EventID: goldenID(2),
		To: "to", Subject: "subject", Body: "body", HTML: "html",
		ContentExpiresAt: goldenTime(1), SendAt: goldenTime(2), TTL: time.Hour,
		ClientRef: "ref", Metadata: []MetadataPair{{Key: "k", Value: "v"}}, CallbackURL: "url",
		ResendOf: goldenID(3), IdempotencyKey: "key", Fingerprint: Fingerprint{4},
		TraceParent: "trace", RequestID: "request",
		Parts: &ChannelFields{
			Provider: "provider", InReplyTo: "wamid", From: "Zoë <from>", ReplyTo: "reply",
			Template: &Template{
				Name: "n", Language: "l", Parameters: []string{"p"}, Components: []byte(`[ 1 ]`),
			},
			Media: &WhatsAppMedia{Type: "t", Link: "l", ID: "i", Caption: "c", Filename: "f"},
			To:    []string{"to"}, CC: []string{"cc"}, BCC: []string{"bcc"},
			Headers: map[string]string{"B": "2", "A": "1"},
			Attachments: []Attachment{
				{Filename: "f", ContentType: "t", Content: []byte{1}, URL: "u", ContentID: "i"},
			},
			AddUnsubscribeLink: true, DisplayNames: map[string]string{"to": "Ann"}, BodyIsJSON: true,
		},
	}
}

// goldenState sets every encoded field of format version 1.
func goldenState() State {
	return State{
		Status: Failed, StoredAt: goldenTime(1), ScheduledAt: goldenTime(2), SentAt: goldenTime(3),
		DeliveredAt: goldenTime(4), ReadAt: goldenTime(5), FailedAt: goldenTime(6),
		NextAttemptAt: goldenTime(7), HoldReason: "reason", ProviderID: "provider",
		DuplicateOf: goldenID(8), MaybeSent: true,
		Hold: &RateLimitHoldDetails{LimitScope: "scope", RequestsPerMinute: 9},
		Error: &Failure{
			Code: "code", Category: "category", Retryable: true, ChannelCode: "550", Message: "text",
		},
		Attempts: []Attempt{{
			Number: 10, At: goldenTime(11), Outcome: "outcome", ChannelCode: "451",
			Duration: time.Second, Cause: "cause", Response: "response", IsResponsePrivate: true,
		}},
	}
}
