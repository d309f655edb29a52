package payload

import (
	"math"
	"testing"
	"time"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// Any JSON value in the payload field becomes the message body byte for byte. For a JSON scalar,
// BodyIsJSON is also set, because a scalar could not otherwise be told apart from plain text.
func TestPayloadIsKeptVerbatim(t *testing.T) {
	for value, wantBodyIsJSON := range map[string]bool{
		`{ "b":1.50, "a":[ "\u00e4\u0000" ] }`: false, `[]`: false, `12.0`: true, `"x"`: true, `true`: true,
		`""`: true, `1e999`: true,
		// RFC 8259 allows duplicate names (§4) and unpaired surrogates (§8.2). JavaScript writes an
		// unpaired surrogate when a string was cut in the middle of an emoji.
		`{"a":1,"a":{"b":2,"b":3}}`: false, `"cut \ud83d"`: true, `{"\udc00":["\ud83d\u0000"]}`: false,
	} {
		var m message.Message
		body := `{"channel":"webhook","type":"invoice.paid","payload": ` + value + ` ,"priority":"low"}`
		if got := PeekPriority([]byte(body)); got != message.Low {
			t.Errorf("%s: PeekPriority returned %v, want low", value, got)
		}
		if p := Decode([]byte(body), &m, ValidationRules{EnabledChannels: NewChannelSet(message.ChannelWebhook)},
			time.Now()); p != nil {
			t.Errorf("%s: %v", value, p)
		}
		if m.Body != value || (m.Parts != nil && m.Parts.BodyIsJSON) != wantBodyIsJSON || !m.IsEvent() {
			t.Errorf("%s: got %+v", value, m)
		}
	}
}

// Duplicate JSON member names are allowed only inside the payload. The payload must still be JSON
// in UTF-8.
func TestOnlyPayloadIsDecodedLeniently(t *testing.T) {
	for _, fields := range []string{
		`"payload":{},"payload":{}`, `"payload":{},"type":"b"`, "\"client_ref\":\"\xff\"",
		`"payload":{},"metadata":{"a":"1","a":"2"}`, "\"payload\":\"\xff\"", `"payload":{"a":}`,
	} {
		body := `{"channel":"webhook","type":"a",` + fields + `}`
		rules := ValidationRules{EnabledChannels: NewChannelSet(message.ChannelWebhook)}
		p := Decode([]byte(body), new(message.Message), rules, time.Now())
		if p == nil || p.Code != problem.Malformed {
			t.Errorf("%s: got %v, want the problem code malformed", fields, p)
		}
	}
}

// The table lists valid and invalid combinations of the fields "to", "type", "body" and "payload".
// For an invalid combination, it gives the field that the error must point to.
func TestInvalidWebhookFieldCombinationsAreRejected(t *testing.T) {
	for body, pointer := range map[string]string{
		`{"channel":"webhook","type":"a.b","body":"x"}`:                              "",
		`{"channel":"webhook","type":"a.b","to":"https://a.example/","payload":{}}`:  "",
		`{"channel":"webhook","to":"https://a.example/","payload":{}}`:               "",
		`{"channel":"webhook","payload":{}}`:                                         "#/to",
		`{"channel":"webhook","type":"a..b","payload":{}}`:                           "#/type",
		`{"channel":"webhook","type":"a.b"}`:                                         "#/body",
		`{"channel":"webhook","type":"a.b","payload":null}`:                          "#/body",
		`{"channel":"webhook","type":"a.b","payload":{},"body":"x"}`:                 "#/payload",
		`{"channel":"archive","payload":{}}`:                                         "#/payload",
		`{"channel":"archive","type":"a.b","body":"x"}`:                              "#/type",
		`{"channel":"email","to":"a@b.example","subject":"s","body":"x","type":"a"}`: "#/type",
	} {
		var m message.Message
		got := ""
		if p := Decode([]byte(body), &m, ValidationRules{EnabledChannels: NewChannelSet(message.Channels...)},
			time.Now()); p != nil {
			got = p.Error()
			if len(p.Errors) == 1 {
				got = p.Errors[0].Pointer
			}
		}
		if got != pointer {
			t.Errorf("%s: got an error for %q, want %q", body, got, pointer)
		}
	}
}

func TestDecodingAnEventAllocatesOnlyItsPayload(t *testing.T) {
	body := []byte(`{"channel":"webhook","type":"invoice.paid","payload":{"invoice":"in_4711"}}`)
	rules := ValidationRules{EnabledChannels: NewChannelSet(message.ChannelWebhook)}
	var m message.Message
	// Take the minimum, because sync.Pool drops items at random under the race detector.
	allocations := math.Inf(1)
	for range 100 {
		allocations = min(allocations, testing.AllocsPerRun(1, func() {
			if p := Decode(body, &m, rules, time.Now()); p != nil {
				t.Fatal(p)
			}
		}))
	}
	if allocations != 1 {
		t.Errorf("got %v allocations, want 1", allocations)
	}
}
