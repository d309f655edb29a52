package httpapi

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/httpapi/problem"
	"forebay/wal/message"

	"pgregory.net/rapid"
)

// Request bodies are read into pooled buffers. Reusing a buffer must not change a message that was
// decoded from the buffer earlier.
func TestProperty18_PooledBuffersAreNotShared(t *testing.T) {
	f := newFixture(t)
	letter := rapid.SampledFrom([]string{"a", "b", `\u00e4`, `\\`, "é"})
	testenv.CheckProperty(t, func(t *rapid.T) {
		type decodedMessage struct {
			m    message.Message
			want string
		}
		var sentMessages []decodedMessage
		for i := range rapid.IntRange(2, 6).Draw(t, "messages") {
			text := strings.Repeat(letter.Draw(t, "letter"), rapid.IntRange(1, 800).Draw(t, "length"))
			body := `{"channel":"archive","body":"` + text + `","metadata":{"k` + fmt.Sprint(i) + `":"` + text + `"}}`
			if rapid.IntRange(0, 4).Draw(t, "broken") == 0 {
				body = body[:len(body)/2]
			}
			req := &apiRequest{r: newRequest("POST", "/v1/messages", body), startedAt: time.Now()}
			p := f.intake.readMessage(req, &submissionHeaderInfo{route: &route{mayWriteWholeMessage: liveKeys}})
			f.intake.releaseResources(req)
			if p != nil {
				continue
			}
			s := decodedMessage{m: req.message}
			var want struct{ Body string }
			if err := json.Unmarshal([]byte(body), &want); err != nil {
				t.Fatal(err)
			}
			s.want = want.Body
			sentMessages = append(sentMessages, s)
			overwritePooledBuffers(f)
		}
		for _, s := range sentMessages {
			if s.m.Body != s.want || s.m.Metadata[0].Value != s.want {
				t.Fatalf("got body %q, want %q", s.m.Body, s.want)
			}
		}
		if n := f.intake.bodyBudget.BytesInUse(); n != 0 {
			t.Fatalf("%d bytes are still reserved, want 0", n)
		}
	})
}

// overwritePooledBuffers takes body buffers from the pool and fills them with junk.
func overwritePooledBuffers(f *fixture) {
	junk := strings.Repeat("!", 4<<10)
	for range 4 {
		if b, p := f.intake.bodyBudget.Read(newRequest("POST", "/v1/messages", junk), testAccount); p == nil {
			f.intake.bodyBudget.ReleaseBuffer(b)
		}
	}
}

// A JSON null is equivalent to an omitted field, both in a single message and in a batch line.
func TestNullEqualsOmittedField(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		addr := f.serve(t)
		nullFields := strings.ReplaceAll(
			"to subject body html template media in_reply_to reply_to cc bcc headers attachments priority send_at "+
				"ttl_seconds client_ref metadata callback_url", " ", `":null,"`)
		for body, want := range map[string]int{
			`{"channel":"archive","body":"x",` +
				`"metadata":{"a":null,"b":"c"}}`: 202,
			`{"channel":"archive","` + strings.Replace(nullFields, `"body":null`, `"body":"x"`, 1) +
				`":null}`: 202,
			`{"channel":"whatsapp","to":"+4915112345678","template":{"name":"n","language":"de",` +
				`"parameters":null}}`: 202,
			`{"channel":"whatsapp","to":"+4915112345678","template":{"name":null,` +
				`"language":"de"}}`: 422,
			`{"channel":null,"body":"x"}`:                         422,
			`{"channel":"archive","body":null}`:                   422,
			`{"channel":"archive","body":"x","to":null,"to":"y"}`: 400,
			`{"channel":"archive","body":"x","to":nul}`:           400,
			`{"channel":"archive","body":"x","unknown":null}`:     400,
			"\ufeff" + validMessage:                               202,
		} {
			if rec := f.do("POST", "/v1/messages", body); rec.Code != want {
				t.Errorf("%s: got %d %s, want %d", body, rec.Code, rec.Body, want)
			}
			lines := readBatchResults(t, sendBatch(t, addr, strings.NewReader("\ufeff\n"+body)).Body)
			if len(lines) != 1 || (lines[0].Status == "accepted") != (want == 202) {
				t.Errorf("%s as a batch line: got %+v, want the equivalent of %d", body, lines, want)
			}
		}
		for _, r := range f.wal.allRecords() {
			if r.To == "null" || r.Priority != message.Normal || len(r.Metadata) > 1 {
				t.Errorf("accepted as %+v", r.Message)
			}
		}
	})
}

func TestParseIdempotencyKey(t *testing.T) {
	for header, want := range map[string]string{"abc": "abc", `"abc"`: "abc", `"a\"b\\c"`: `a"b\c`, `a"b`: `a"b`,
		"a b": "a b",
		`"`:   "!", `""`: "!", `"a"b"`: "!", `"a\b"`: "!", `"abc";x=1`: "!", "ä": "!",
		strings.Repeat("k", 255): strings.Repeat("k", 255)} {
		got, p := ParseIdempotencyKey(map[string][]string{headerIdempotencyKey: {header}})
		if p != nil {
			got = "!"
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", header, got, want)
		}
	}
}

func TestParseTraceParent(t *testing.T) {
	const validHeader = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
	for header, want := range map[string]string{validHeader: validHeader, "cc" + validHeader[2:] + "-more": "",
		validHeader + "-more": "", "ff" + validHeader[2:]: "",
		strings.ToUpper(validHeader): "", validHeader[:54]: "", "": ""} {
		if got := parseTraceParent(map[string][]string{headerTraceParent: {header}}); got != want {
			t.Errorf("%s: got %q, want %q", header, got, want)
		}
	}
}

func TestInvalidRequestIDIsReplaced(t *testing.T) {
	for _, header := range []string{"", "a b", "ä", strings.Repeat("x", 129)} {
		if got := problem.RequestID(map[string][]string{problem.HeaderRequestID: {header}}); got == header ||
			len(got) != 16 {
			t.Errorf("%q: got %q", header, got)
		}
	}
	if ids := []string{problem.RequestID(nil), problem.RequestID(nil)}; slices.Equal(ids[:1], ids[1:]) {
		t.Errorf("got the same ID twice: %v", ids)
	}
}
