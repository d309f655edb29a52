package endpoint

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/google/go-cmp/cmp"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

func at(minute int) time.Time { return time.Date(2026, 12, 1, 10, minute, 0, 0, time.UTC) }

// with returns a state in which account a has an endpoint one, at https://one/.
func with(t *testing.T) *State {
	t.Helper()
	s := NewState()
	if r := s.Create(creation("one", "a"), 2); r.Err != nil {
		t.Fatal(r.Err)
	}
	return s
}

func creation(id, account string) Endpoint {
	return Endpoint{CreatedAt: at(0), ID: id, Account: account, URL: "https://" + id + "/", EventTypes: []string{Wildcard},
		Secret: message.WebhookSecret{Secret: "first"}, Headers: map[string]string{"X-Key": "old", "X-Other": "kept"}}
}

func TestWants(t *testing.T) {
	for _, c := range []struct {
		types, event string
		want         bool
	}{
		{"*", "invoice.paid", true},
		{"invoice.*", "invoice.paid", true},
		{"invoice.*", "invoice.paid.late", true},
		{"invoice.*", "invoice", false},
		{"invoice.*", "invoices.paid", false},
		{"invoice.paid", "invoice.paid", true},
		{"invoice.paid", "invoice.paid.late", false},
		{"user.new invoice.paid", "invoice.paid", true},
		{"", "invoice.paid", false},
	} {
		e := Endpoint{EventTypes: strings.Fields(c.types)}
		if got := e.SubscribesTo(c.event); got != c.want {
			t.Errorf("types %q, event %s: got %v", c.types, c.event, got)
		}
	}
}

// An account changes its own endpoints, and an operator those of all.
func TestWhoseEndpoint(t *testing.T) {
	for _, c := range []struct {
		account message.AccountID
		want    rejection.Kind
	}{{"a", ""}, {"", ""}, {"b", rejection.NotFound}} {
		for name, change := range map[string]func(*State) Result{
			"change": func(s *State) Result { return s.Update(Update{ID: "one", Account: c.account}) },
			"delete": func(s *State) Result { return s.Delete(Delete{ID: "one", Account: c.account}) },
			"switch": func(s *State) Result {
				return s.SetDisabled(SetDisabled{ID: "one", Account: c.account, Disabled: true})
			},
			"rotate": func(s *State) Result { return s.RotateSecret(RotateSecret{ID: "one", Account: c.account}) },
		} {
			r := change(with(t))
			if got := codeOf(r); got != c.want {
				t.Errorf("%s by %q: %q, want %q", name, c.account, got, c.want)
			}
		}
	}
}

func codeOf(r Result) rejection.Kind {
	if r.Err == nil {
		return ""
	}
	return r.Err.Kind
}

func TestCreate(t *testing.T) {
	s := with(t)
	again := s.Create(creation("one", "a"), 1)
	if again.Err != nil || again.Endpoint != s.ByID["one"] {
		t.Errorf("repeated: %+v", again)
	}
	same := creation("two", "a")
	same.URL = "https://one/"
	if r := s.Create(same, 2); codeOf(r) != rejection.Invalid || !strings.Contains(r.Err.Detail, "one") {
		t.Errorf("with the address of another one: %+v", r)
	}
	if r := s.Create(creation("two", "a"), 1); codeOf(r) != rejection.Forbidden {
		t.Errorf("more than the plan allows: %+v", r)
	}
	if r := s.Create(same, 2); r.Err == nil || s.Create(creation("two", "b"), 1).Err != nil {
		t.Error("the limit and the addresses are each account's own")
	}
}

// What somebody has read never changes, and headers change one by one.
func TestChange(t *testing.T) {
	s := with(t)
	before := s.ForAccount("a")[0]
	copied := *before
	copied.Headers = map[string]string{"X-Key": "old", "X-Other": "kept"}
	r := s.Update(Update{ID: "one", URL: new("https://moved/"), At: at(3),
		Headers: map[string]*string{"X-Key": nil, "X-New": new("x")}})
	want := copied
	want.URL, want.Headers = "https://moved/", map[string]string{"X-Other": "kept", "X-New": "x"}
	want.UpdatedAt, want.Version = at(3), 2
	if diff := cmp.Diff(&want, r.Endpoint); diff != "" {
		t.Error("it became another one:", diff)
	}
	if diff := cmp.Diff(&copied, before); diff != "" {
		t.Error("what was read before has changed:", diff)
	}
	if s.ByID["one"] != r.Endpoint || s.ForAccount("a")[0] != r.Endpoint {
		t.Error("it is not the same in all lists")
	}
}

// What a node has seen counts once, and not for another address.
func TestObserve(t *testing.T) {
	s := with(t)
	failing := Health{FailingSince: at(1), LastResponse: "503"}
	seen := ReportHealth{ID: "one", Version: 1, Health: failing}
	if r := s.ReportHealth(seen); r.Err != nil || r.Endpoint.State() != Failing {
		t.Errorf("the first: %+v", r)
	}
	if r := s.ReportHealth(seen); codeOf(r) != rejection.Outdated {
		t.Errorf("the second: %+v", r)
	}
	s.Update(Update{ID: "one", URL: new("https://moved/")})
	if e := s.ByID["one"]; e.State() != Healthy {
		t.Errorf("with another address, it is %s", e.State())
	}
	if r := s.ReportHealth(ReportHealth{ID: "one", Version: 2, Health: failing}); codeOf(r) != rejection.Outdated {
		t.Errorf("of the former address: %+v", r)
	}
}

func TestSwitch(t *testing.T) {
	on, off := SetDisabled{ID: "one", Account: "a"}, SetDisabled{ID: "one", Account: "a", Disabled: true, At: at(1)}
	byOperator := SetDisabled{ID: "one", Disabled: true, At: at(2)}
	for _, c := range []struct {
		name   string
		done   []SetDisabled
		state  string
		reason string
		last   rejection.Kind
	}{
		{"off", []SetDisabled{off}, Disabled, DisabledByAccount, ""},
		{"off and on", []SetDisabled{off, on}, Healthy, "", ""},
		{"by an operator", []SetDisabled{off, byOperator}, Disabled, DisabledByOperator, ""},
		{"on, but an operator has switched it off", []SetDisabled{byOperator, on}, Disabled, DisabledByOperator, rejection.Forbidden},
		{"on by an operator", []SetDisabled{byOperator, {ID: "one"}}, Healthy, "", ""},
	} {
		s, last := with(t), Result{}
		for _, x := range c.done {
			last = s.SetDisabled(x)
		}
		if e := s.ByID["one"]; e.State() != c.state || e.DisabledReason != c.reason || codeOf(last) != c.last {
			t.Errorf("%s: %s for %q, refused with %q", c.name, e.State(), e.DisabledReason, codeOf(last))
		}
	}
}

// A deleted endpoint is remembered while messages to it may wait.
func TestDelete(t *testing.T) {
	s := with(t)
	s.Create(creation("two", "b"), 1)
	s.Delete(Delete{ID: "one", At: at(1)})
	if _, known := s.DeletedAt["one"]; !known || s.ForAccount("a") != nil || s.ByID["one"] != nil {
		t.Errorf("after it was deleted: %+v", s)
	}
	s.DeleteForAccount("b", at(2).Add(tombstoneRetention))
	if _, known := s.DeletedAt["one"]; known || len(s.DeletedAt) != 1 {
		t.Errorf("long after that: %+v", s.DeletedAt)
	}
}

// A snapshot has everything.
func TestSnapshot(t *testing.T) {
	s := with(t)
	s.Create(creation("two", "a"), 2)
	s.Delete(Delete{ID: "two", At: at(1)})
	text, err := json.Marshal(s)
	got := NewState()
	if err = errors.Join(err, json.Unmarshal(text, got, json.RejectUnknownMembers(true))); err != nil {
		t.Fatal(err)
	}
	got.Reindex()
	if diff := cmp.Diff(s, got, cmp.AllowUnexported(State{})); diff != "" {
		t.Error(diff)
	}
}

// After a restore, each endpoint is as it was last.
func TestBecomeAsIn(t *testing.T) {
	old, newer := with(t), with(t)
	for _, s := range []*State{old, newer} {
		s.Create(creation("two", "a"), 3)
	}
	newer.RotateSecret(RotateSecret{ID: "one", Secret: "second", At: at(5)})
	newer.Delete(Delete{ID: "two", At: at(5)})
	old.ApplyChangesFrom(newer)
	if old.ByID["one"].Secret.Secret != "second" || old.ByID["two"] != nil || old.DeletedAt["two"] != at(5) {
		t.Errorf("got %+v", old)
	}
}

func TestRules(t *testing.T) {
	for _, c := range []struct {
		name  string
		e     Endpoint
		wrong string // the field; empty means none
	}{
		{"all", Endpoint{Description: "Büro", EventTypes: []string{"*", "invoice.*", "user.new"},
			Secret:  message.WebhookSecret{Secret: message.GenerateWebhookSecret()},
			Headers: map[string]string{"Authorization": "Basic x"}}, ""},
		{"two lines", Endpoint{Description: "a\nb"}, "description"},
		{"half a group", Endpoint{EventTypes: []string{"*", "invoice*"}}, "types/1"},
		{"short secret", Endpoint{Secret: message.WebhookSecret{Secret: "whsec_AAAA"}}, "secret"},
		{"other secret", Endpoint{Secret: message.WebhookSecret{Secret: strings.Repeat("A", 32)}}, "secret"},
		{"long headers", Endpoint{Headers: map[string]string{"X": strings.Repeat("x", maxHeaderBytes)}}, "headers"},
	} {
		got := ""
		if p, refused := errors.AsType[*rejection.Error](c.e.Validate()); refused {
			got = p.Fields[0].Name
		}
		if got != c.wrong {
			t.Errorf("%s: refused for %q, want %q", c.name, got, c.wrong)
		}
	}
	if id := NewID(); !IsID(id) || IsID(id[1:]) || IsID("https://example.org/a") {
		t.Errorf("%s is not told from an address", id)
	}
}

// TestHeadersThatCanBeSet: none that the connection or the signature needs, and nothing that would be another line.
func TestHeadersThatCanBeSet(t *testing.T) {
	refused := func(name, value string) bool {
		return Endpoint{Headers: map[string]string{name: value}}.Validate() != nil
	}
	for name, value := range map[string]string{"Authorization": "Basic dXNlcjpwYXNz", "X-Api-Key": "a b;c", "Cookie": "a=b",
		"webhooks": "x"} {
		if refused(name, value) {
			t.Errorf("%s: %q is refused", name, value)
		}
	}
	for name, value := range map[string]string{"Host": "a", "content-length": "1", "Content-Type": "a/b",
		"Transfer-Encoding": "chunked", "Webhook-Signature": "v1,", "webhook-id": "1", "forebay-event-type": "a",
		"Connection": "close", "Proxy-Authorization": "x", "X-Cr": "a\rb", "X-Lf": "a\nHost: b", "X-Nul": "a\x00", "X-Empty": "",
		"": "x", "X A": "x", "X:": "x"} {
		if !refused(name, value) {
			t.Errorf("%s: %q can be set", name, value)
		}
	}
}
