package httpapi

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/httpapi/problem"
	"forebay/wal/message"

	"pgregory.net/rapid"
)

// A
// message keeps its text when the buffer of its body is used again.
func TestProperty18_PooledBuffersAreNotShared(t *testing.T) {
	w := newWorld(t)
	letter := rapid.SampledFrom([]string{"a", "b", `\u00e4`, `\\`, "é"})
	rapid.Check(t, func(t *rapid.T) {
		type sent struct {
			m    message.Message
			want string
		}
		var all []sent
		for i := range rapid.IntRange(2, 6).Draw(t, "messages") {
			text := strings.Repeat(letter.Draw(t, "letter"), rapid.IntRange(1, 800).Draw(t, "length"))
			body := `{"channel":"archive","body":"` + text + `","metadata":{"k` + fmt.Sprint(i) + `":"` + text + `"}}`
			if rapid.IntRange(0, 4).Draw(t, "broken") == 0 {
				body = body[:len(body)/2]
			}
			x := &apiRequest{r: request("POST", "/v1/messages", body), start: time.Now()}
			p := w.intake.readMessage(x, &submissionMeta{})
			w.intake.releaseResources(x)
			if p != nil {
				continue
			}
			s := sent{m: x.message}
			var want struct{ Body string }
			if err := json.Unmarshal([]byte(body), &want); err != nil {
				t.Fatal(err)
			}
			s.want = want.Body
			all = append(all, s)
			scribble(w)
		}
		for _, s := range all {
			if s.m.Body != s.want || s.m.Metadata[0].Value != s.want {
				t.Fatalf("got body %q, want %q", s.m.Body, s.want)
			}
		}
		if n := w.intake.bodies.InUse(); n != 0 {
			t.Fatalf("%d bytes are counted and not in use", n)
		}
	})
}

// scribble takes buffers from the pool and overwrites them.
func scribble(w *world) {
	junk := strings.Repeat("!", 4<<10)
	for range 4 {
		if b, p := w.intake.bodies.Read(request("POST", "/v1/messages", junk), testAccount); p == nil {
			w.intake.bodies.Put(b)
		}
	}
}

// TestNullIsNone: a null is the same as no value, in a message and in a line of a batch.
func TestNullIsNone(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		addr := w.serve(t)
		all := strings.ReplaceAll("to subject body html template media in_reply_to reply_to cc bcc headers attachments priority send_at ttl_seconds client_ref metadata callback_url", " ", `":null,"`)
		for body, want := range map[string]int{
			`{"channel":"archive","body":"x","metadata":{"a":null,"b":"c"}}`:                                         202,
			`{"channel":"archive","` + strings.Replace(all, `"body":null`, `"body":"x"`, 1) + `":null}`:              202,
			`{"channel":"whatsapp","to":"+4915112345678","template":{"name":"n","language":"de","parameters":null}}`: 202,
			`{"channel":"whatsapp","to":"+4915112345678","template":{"name":null,"language":"de"}}`:                  422,
			`{"channel":null,"body":"x"}`:                         422,
			`{"channel":"archive","body":null}`:                   422,
			`{"channel":"archive","body":"x","to":null,"to":"y"}`: 400,
			`{"channel":"archive","body":"x","to":nul}`:           400,
			`{"channel":"archive","body":"x","unknown":null}`:     400,
			"\ufeff" + hello: 202,
		} {
			if rec := w.do("POST", "/v1/messages", body); rec.Code != want {
				t.Errorf("%s: got %d %s, want %d", body, rec.Code, rec.Body, want)
			}
			lines := batchLines(t, batchRequest(t, addr, strings.NewReader("\ufeff\n"+body)).Body)
			if len(lines) != 1 || (lines[0].Status == "accepted") != (want == 202) {
				t.Errorf("%s as a line: got %+v, want as for %d", body, lines, want)
			}
		}
		for _, r := range w.log.all() {
			if r.To == "null" || r.Priority != message.Normal || len(r.Metadata) > 1 {
				t.Errorf("accepted as %+v", r.Message)
			}
		}
	})
}

func TestIdempotencyKeyHeader(t *testing.T) {
	for header, want := range map[string]string{"abc": "abc", `"abc"`: "abc", `"a\"b\\c"`: `a"b\c`, `a"b`: `a"b`, "a b": "a b",
		`"`: "!", `""`: "!", `"a"b"`: "!", `"a\b"`: "!", `"abc";x=1`: "!", "ä": "!", strings.Repeat("k", 255): strings.Repeat("k", 255)} {
		got, p := ParseIdempotencyKey(map[string][]string{headerIdempotencyKey: {header}})
		if p != nil {
			got = "!"
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", header, got, want)
		}
	}
}

func TestTraceParentHeader(t *testing.T) {
	const good = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
	for header, want := range map[string]string{good: good, "cc" + good[2:] + "-more": "", good + "-more": "", "ff" + good[2:]: "",
		strings.ToUpper(good): "", good[:54]: "", "": ""} {
		if got := parseTraceParent(map[string][]string{headerTraceParent: {header}}); got != want {
			t.Errorf("%s: got %q, want %q", header, got, want)
		}
	}
}

func TestRequestIDHeader(t *testing.T) {
	for _, header := range []string{"", "a b", "ä", strings.Repeat("x", 129)} {
		if got := problem.RequestID(map[string][]string{problem.HeaderRequestID: {header}}); got == header || len(got) != 16 {
			t.Errorf("%q: got %q", header, got)
		}
	}
	if ids := []string{problem.RequestID(nil), problem.RequestID(nil)}; slices.Equal(ids[:1], ids[1:]) {
		t.Errorf("the same id twice: %v", ids)
	}
}
