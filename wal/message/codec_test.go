package message

import (
	"bytes"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
	"unsafe"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

func drawTime(t *rapid.T, label string) time.Time {
	ms := rapid.Int64Range(0, 1<<42).Draw(t, label)
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms).UTC()
}

func drawID(t *rapid.T, label string) ID {
	if rapid.Bool().Draw(t, label+" set") {
		return NewID(rapid.Uint64Range(0, 1<<48-1).Draw(t, label), 1, 7, Low, 9)
	}
	return ID{}
}

func drawMessage(t *rapid.T) Message {
	text := rapid.StringN(0, 40, -1)
	m := Message{
		Account: text.Draw(t, "account"), Channel: rapid.SampledFrom(Channels).Draw(t, "channel"),
		Priority: Priority(rapid.IntRange(0, NumPriorities-1).Draw(t, "priority")), Test: rapid.Bool().Draw(t, "test"),
		To: text.Draw(t, "to"), Subject: text.Draw(t, "subject"), Body: text.Draw(t, "body"),
		HTML:   text.Draw(t, "html"),
		SendAt: drawTime(t, "send at"), TTL: time.Duration(rapid.Int64Range(0, 1<<32).Draw(t, "ttl")) * time.Second,
		ClientRef: text.Draw(t, "client ref"), CallbackURL: text.Draw(t, "callback"),
		Metadata:       MetadataFromMap(rapid.MapOfN(text, text, 0, 5).Draw(t, "metadata")),
		IdempotencyKey: text.Draw(t, "key"), TraceParent: text.Draw(t, "trace"), RequestID: text.Draw(t, "request"),
		ResendOf: drawID(t, "resend of"), EventID: drawID(t, "event"), Type: text.Draw(t, "type"),
		EndpointIDs: rapid.SliceOfN(text, 0, 4).Draw(t, "endpoints"),
	}
	copy(m.Fingerprint[:], rapid.SliceOfN(rapid.Byte(), 0, 16).Draw(t, "fingerprint"))
	if rapid.Bool().Draw(t, "templated") {
		m.Parts = &ChannelFields{Template: &Template{
			Name: text.Draw(t, "name"), Language: text.Draw(t, "language"),
			Parameters: rapid.SliceOfN(text, 0, 4).Draw(t, "parameters"),
		},
			Headers: rapid.MapOfN(text, text, 0, 3).Draw(t, "headers"), Attachments: []Attachment{
				{Filename: "f", Content: rapid.SliceOfN(rapid.Byte(), 0, 9).Draw(t, "content")},
			}}
	}
	return m
}

func drawState(t *rapid.T) State {
	text := rapid.StringN(0, 40, -1)
	s := State{
		Status: rapid.SampledFrom(statuses).Draw(t, "status"), StoredAt: drawTime(t, "stored"),
		ScheduledAt: drawTime(t, "scheduled"),
		SentAt:      drawTime(t, "sent"), DeliveredAt: drawTime(t, "delivered"), ReadAt: drawTime(t, "read"),
		FailedAt:      drawTime(t, "failed"),
		NextAttemptAt: drawTime(t, "next"), HoldReason: text.Draw(t, "hold"), ProviderID: text.Draw(t, "provider"),
		DuplicateOf: drawID(t, "duplicate"),
	}
	if rapid.Bool().Draw(t, "error") {
		s.Error = &Failure{text.Draw(t, "code"), text.Draw(t, "category"), rapid.Bool().Draw(t, "retryable"),
			text.Draw(t, "channel code"), text.Draw(t, "text")}
	}
	for range rapid.IntRange(0, 4).Draw(t, "attempts") {
		s.Attempts = append(s.Attempts, Attempt{Number: rapid.IntRange(0, 1000).Draw(t, "n"), At: drawTime(t, "at"),
			Outcome: text.Draw(t, "outcome"), ChannelCode: text.Draw(t, "code"),
			IsResponsePrivate: rapid.Bool().Draw(t, "private"),
			Duration:          time.Duration(rapid.IntRange(0, 1<<30).Draw(t, "took")) * time.Microsecond})
	}
	return s
}

func TestMessageEncodingRoundTrips(t *testing.T) {
	testenv.CheckProperty(t, func(r *rapid.T) {
		m := drawMessage(r)
		b := m.AppendEncoded([]byte("before"))
		if !bytes.HasPrefix(b, []byte("before")) {
			r.Fatal("AppendEncoded overwrote the existing contents of dst")
		}
		if b = b[6:]; m.EncodedSizeHint() < len(b) {
			r.Fatalf("size hint %d for %d bytes", m.EncodedSizeHint(), len(b))
		}
		got, err := Decode(b)
		if err != nil {
			r.Fatal(err)
		}
		if diff := cmp.Diff(m, got, cmpopts.EquateEmpty()); diff != "" {
			r.Fatal(diff)
		}
		if !bytes.Equal(got.AppendEncoded(nil), b) {
			r.Fatal("equal messages have different encodings")
		}
	})
}

func TestStateEncodingRoundTrips(t *testing.T) {
	testenv.CheckProperty(t, func(r *rapid.T) {
		s := drawState(r)
		got, err := DecodeState(s.AppendEncoded(nil))
		if err != nil {
			r.Fatal(err)
		}
		if diff := cmp.Diff(s, got, cmpopts.EquateEmpty()); diff != "" {
			r.Fatal(diff)
		}
	})
}

func TestEntriesDecodeToRecords(t *testing.T) {
	testenv.CheckProperty(t, func(r *rapid.T) {
		want := Record{ID: NewID(1, 2, 3, High, 4), Seq: 5, Message: drawMessage(r), State: drawState(r)}
		e := Entry{
			ID: want.ID, Seq: want.Seq, Payload: want.Message.AppendEncoded(nil),
			EncodedState: want.State.AppendEncoded(nil),
		}
		got, err := e.Record()
		if err != nil {
			r.Fatal(err)
		}
		if diff := cmp.Diff(want, got, cmpopts.EquateEmpty()); diff != "" {
			r.Fatal(diff)
		}
		e.EncodedState = nil
		if got, err = e.Record(); err != nil || got.Status != Accepted {
			r.Fatal(got.Status, err)
		}
	})
}

// TestFingerprintDependsOnlyOnPayload checks that a resubmitted message has the same fingerprint as
// the original, and that a message with a different payload has a different fingerprint.
func TestFingerprintDependsOnlyOnPayload(t *testing.T) {
	testenv.CheckProperty(t, func(r *rapid.T) {
		m := drawMessage(r)
		retry := m
		retry.TraceParent, retry.RequestID, retry.IdempotencyKey, retry.Fingerprint = "other", "other", "other",
			Fingerprint{1}
		retry.TTL += time.Second
		if m.PayloadFingerprint() != retry.PayloadFingerprint() {
			r.Fatal("a retry has a different fingerprint")
		}
		modifiedMessage := m
		modifiedMessage.Body += "!"
		if m.PayloadFingerprint() == modifiedMessage.PayloadFingerprint() {
			r.Fatal("a different body has the same fingerprint")
		}
	})
}

// FuzzDecode checks that no input makes the decoders panic, and that every value that decodes
// successfully survives another round trip unchanged.
func FuzzDecode(f *testing.F) {
	f.Add((&Message{Account: "acme", Channel: ChannelEmail, Metadata: []MetadataPair{{"a", "b"}},
		Parts: &ChannelFields{Template: &Template{Name: "t"}}}).AppendEncoded(nil))
	f.Add((&State{
		Status: Sent, ProviderID: "p", Error: &Failure{Code: "c"}, Attempts: []Attempt{{Number: 1}},
	}).AppendEncoded(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		if m, err := Decode(b); err == nil {
			decoded, err := Decode(m.AppendEncoded(nil))
			if err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(m, decoded, cmpopts.EquateEmpty()); diff != "" {
				t.Fatal(diff)
			}
		}
		if s, err := DecodeState(b); err == nil {
			decoded, err := DecodeState(s.AppendEncoded(nil))
			if err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(s, decoded, cmpopts.EquateEmpty()); diff != "" {
				t.Fatal(diff)
			}
		}
	})
}

func TestIDsPreserveFieldsAndOrder(t *testing.T) {
	testenv.CheckProperty(t, func(r *rapid.T) {
		ms, counter := rapid.Uint64Range(0, 1<<48-1).Draw(r, "ms"), uint16(rapid.IntRange(0, 4095).Draw(r, "counter"))
		node, priority := uint16(rapid.IntRange(1, 65535).Draw(r, "node")),
			Priority(rapid.IntRange(0, 3).Draw(r, "priority"))
		id := NewID(ms, counter, node, priority, rapid.Uint64().Draw(r, "random"))
		if id.UnixMilli() != ms || id.Counter() != counter || id.Node() != node || id.Priority() != priority ||
			!id.Valid() || id.IsZero() {
			r.Fatalf("%s: %d %d %d %s", id, id.UnixMilli(), id.Counter(), id.Node(), id.Priority())
		}
		for _, text := range []string{id.String(), string(bytes.ToUpper([]byte(id.String())))} {
			if parsed, err := ParseID(text); err != nil || parsed != id {
				r.Fatal(text, err)
			}
		}
		if laterID := NewID(ms+1, 0, node, priority, 0); ms < 1<<48-1 && laterID.Compare(id) <= 0 {
			r.Fatal(laterID, id)
		}
		if laterID := NewID(ms, counter+1, node, Critical, 0); counter < 4095 && laterID.Compare(id) <= 0 {
			r.Fatal(laterID, id)
		}
		var zero ID
		if text, err := zero.MarshalText(); err != nil || id.UnmarshalText(text) != nil || !id.IsZero() {
			r.Fatal(text, err)
		}
	})
}

func TestParseIDRejectsInvalidIDs(t *testing.T) {
	validID := NewID(1, 2, 3, High, 4).String()
	for _, text := range []string{"", validID[:35], validID + "0", "x" + validID[1:], validID[:8] + "0" + validID[9:],
		"00000000-0000-0000-0000-000000000000", "00000000-0001-4002-8000-d00000000004",
		"00000000-0001-7002-c000-d00000000004",
		"00000000-0001-7002-8000-100000000004"} {
		if id, err := ParseID(text); err != ErrInvalidID {
			t.Errorf("%q: %s, %v", text, id, err)
		}
	}
}

// TestStatusTransitions checks that only a late delivery report can change a final status. It also
// checks that every non-final status can lead to a final one.
func TestStatusTransitions(t *testing.T) {
	for _, s := range statuses {
		if parsed, ok := ParseStatus(s.String()); !ok || parsed != s {
			t.Errorf("%s does not parse", s)
		}
		transitionCount := len(reachableStatuses[s])
		if s.IsFinal() && transitionCount > 0 &&
			slices.ContainsFunc(reachableStatuses[s], func(to Status) bool { return to != Delivered && to != Read }) {
			t.Errorf("%s is final but has %d outgoing transitions", s, transitionCount)
		}
		if !s.IsFinal() && transitionCount == 0 {
			t.Errorf("%s is not final but has no outgoing transitions", s)
		}
		if s.CanEventuallyBecome(Accepted) {
			t.Errorf("%s can become accepted", s)
		}
		if !s.IsFinal() && !slices.ContainsFunc(reachableStatuses[s], Status.IsFinal) {
			t.Errorf("%s cannot reach a final status", s)
		}
	}
	if Status(0).Valid() || Status(16).Valid() || Channel(0).Valid() {
		t.Error("an out-of-range status or channel is valid")
	}
}

// TestDecodedRecordSharesPayloadMemoryButCopiesAccountID checks that Entry.Record does not copy the
// message body out of the encoded payload. It must copy the account ID, because a long-lived
// reference to that string would keep the whole payload in memory.
func TestDecodedRecordSharesPayloadMemoryButCopiesAccountID(t *testing.T) {
	m := Message{Account: "acme", Channel: ChannelEmail, To: "a@b.example", Body: strings.Repeat("x", 1000)}
	e := Entry{Payload: m.AppendEncoded(nil)}
	r, err := e.Record()
	if err != nil {
		t.Fatal(err)
	}
	aliasesPayload := func(s string) bool {
		payloadAddr := uintptr(unsafe.Pointer(unsafe.SliceData(e.Payload)))
		addr := uintptr(unsafe.Pointer(unsafe.StringData(s)))
		return addr >= payloadAddr && addr < payloadAddr+uintptr(len(e.Payload))
	}
	if !aliasesPayload(r.Body) {
		t.Error("the body was copied, want it to alias the payload")
	}
	if r.Account != m.Account || aliasesPayload(r.Account) {
		t.Errorf("account %q is wrong or aliases the payload", r.Account)
	}
}

func TestSizeHintCountsEscapes(t *testing.T) {
	for _, char := range []string{"a", "<", "&", "\"", "\n", "\x01", "\u2029", "€"} {
		text := strings.Repeat(char, 10_000)
		components, _ := jsontext.AppendQuote(nil, text)
		m := Message{Channel: ChannelWhatsApp, Parts: &ChannelFields{
			Template:    &Template{Parameters: []string{text}, Components: components},
			Media:       &WhatsAppMedia{ID: text},
			Headers:     map[string]string{"a": text},
			Attachments: []Attachment{{ContentType: text}}}}
		if size, hint := len(m.AppendEncoded(nil)), m.EncodedSizeHint(); hint < size || hint > size+1000 {
			t.Errorf("%q: size hint %d for %d bytes", char, hint, size)
		}
	}
}

func TestShortStringsDoNotKeepALargeMessageInMemory(t *testing.T) {
	m := goldenMessage()
	m.Body = strings.Repeat("x", 100<<10)
	encoding := string(m.AppendEncoded(nil))
	decoded, err := decodeWithoutCopying(encoding)
	if err != nil {
		t.Fatal(err)
	}
	start := uintptr(unsafe.Pointer(unsafe.StringData(encoding)))
	for field, value := range reflect.ValueOf(decoded).Fields() {
		if value.Kind() != reflect.String {
			continue
		}
		offset := uintptr(unsafe.Pointer(unsafe.StringData(value.String()))) - start
		if isShared := offset < uintptr(len(encoding)); isShared != (field.Name == "Body") {
			t.Errorf("%s points into the encoding: got %v", field.Name, isShared)
		}
	}
}
