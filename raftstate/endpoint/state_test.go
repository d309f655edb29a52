package endpoint

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/google/go-cmp/cmp"

	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/raftstate/table"
	"forebay/wal/message"
)

func testTime(minute int) time.Time { return time.Date(2026, 12, 1, 10, minute, 0, 0, time.UTC) }

// newStateWithEndpoint returns a state in which account "a" has the endpoint "one", with the URL
// https://one/.
func newStateWithEndpoint(t *testing.T) *State {
	t.Helper()
	s := NewState()
	if r := s.Create(newTestEndpoint("one", "a"), 2); r.Err != nil {
		t.Fatal(r.Err)
	}
	return s
}

func newTestEndpoint(id, account string) Endpoint {
	return Endpoint{CreatedAt: testTime(0), ID: id, Account: account, URL: secret.URL("https://" + id + "/"),
		EventTypes: []string{Wildcard},
		Secret:     secret.Signing{Secret: "first"}, Headers: map[string]secret.Text{"X-Key": "old", "X-Other": "kept"}}
}

func TestEndpointSubscribesToMatchingEventTypes(t *testing.T) {
	for _, c := range []struct {
		subscribedTypes, event string
		want                   bool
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
		e := Endpoint{EventTypes: strings.Fields(c.subscribedTypes)}
		if got := e.SubscribesTo(c.event); got != c.want {
			t.Errorf("types %q, event %s: got %v, want the opposite", c.subscribedTypes, c.event, got)
		}
	}
}

// An account can change only its own endpoints, while an operator can change any endpoint.
func TestAccountCanChangeOnlyItsOwnEndpoints(t *testing.T) {
	for _, c := range []struct {
		account message.AccountID
		want    rejection.Kind
	}{{"a", ""}, {"", ""}, {"b", rejection.NotFound}} {
		for name, change := range map[string]func(*State) Result{
			"update": func(s *State) Result { return s.Update(Update{ID: "one", Account: c.account}) },
			"delete": func(s *State) Result { return s.Delete(Delete{ID: "one", Account: c.account}) },
			"disable": func(s *State) Result {
				return s.SetDisabled(SetDisabled{ID: "one", Account: c.account, Disabled: true})
			},
			"rotate": func(s *State) Result { return s.RotateSecret(RotateSecret{ID: "one", Account: c.account}) },
		} {
			r := change(newStateWithEndpoint(t))
			if got := rejectionKind(r); got != c.want {
				t.Errorf("%s as account %q: got %q, want %q", name, c.account, got, c.want)
			}
		}
	}
}

func rejectionKind(r Result) rejection.Kind {
	if r.Err == nil {
		return ""
	}
	return r.Err.Kind
}

func TestCreateEnforcesEndpointLimitAndUniqueURL(t *testing.T) {
	s := newStateWithEndpoint(t)
	duplicateResult := s.Create(newTestEndpoint("one", "a"), 1)
	if duplicateResult.Err != nil || duplicateResult.Endpoint != s.ByID.Get("one") {
		t.Errorf("duplicate command: got %+v, want the existing endpoint", duplicateResult)
	}
	duplicateURL := newTestEndpoint("two", "a")
	duplicateURL.URL = "https://one/"
	if r := s.Create(duplicateURL, 2); rejectionKind(r) != rejection.Invalid ||
		!strings.Contains(r.Err.Error(), "endpoint one") {
		t.Errorf("duplicate URL: got %+v, want Invalid", r)
	}
	if r := s.Create(newTestEndpoint("two", "a"), 1); rejectionKind(r) != rejection.Forbidden {
		t.Errorf("over the plan's limit: got %+v, want Forbidden", r)
	}
	if r := s.Create(duplicateURL, 2); r.Err == nil || s.Create(newTestEndpoint("two", "b"), 1).Err != nil {
		t.Error("the endpoint limit and URL uniqueness must apply per account")
	}
}

// Update stores a changed copy of the endpoint and leaves the original value unmodified. Headers
// are merged one by one, not replaced as a whole.
func TestUpdateCopiesEndpointAndMergesHeaders(t *testing.T) {
	s := newStateWithEndpoint(t)
	endpointBefore := s.EndpointsOf("a")[0]
	copied := *endpointBefore
	copied.Headers = map[string]secret.Text{"X-Key": "old", "X-Other": "kept"}
	r := s.Update(Update{ID: "one", URL: new(secret.URL("https://moved/")), At: testTime(3),
		Headers: map[string]*secret.Text{"X-Key": nil, "X-New": new(secret.Text("x"))}})
	want := copied
	want.URL, want.Headers = "https://moved/", map[string]secret.Text{"X-Other": "kept", "X-New": "x"}
	want.UpdatedAt, want.Version = testTime(3), 2
	if diff := cmp.Diff(&want, r.Endpoint); diff != "" {
		t.Error("updated endpoint (-want +got):", diff)
	}
	if diff := cmp.Diff(&copied, endpointBefore); diff != "" {
		t.Error("the previously returned endpoint was modified (-want +got):", diff)
	}
	if s.ByID.Get("one") != r.Endpoint || s.EndpointsOf("a")[0] != r.Endpoint {
		t.Error("ByID and ForAccount do not both return the updated endpoint")
	}
}

// A report on an endpoint's health is applied at most once, and only if the endpoint still has the
// URL that the report is about.
func TestStaleHealthReportIsRejected(t *testing.T) {
	s := newStateWithEndpoint(t)
	failingHealth := Health{FailingSince: testTime(1), LastResponse: "503"}
	report := ReportHealth{ID: "one", EndpointVersion: 1, Health: failingHealth}
	if r := s.ReportHealth(report); r.Err != nil || r.Endpoint.State() != StateFailing {
		t.Errorf("first report: got %+v, want a failing endpoint", r)
	}
	if r := s.ReportHealth(report); rejectionKind(r) != rejection.VersionMismatch {
		t.Errorf("duplicate report: got %+v, want Outdated", r)
	}
	s.Update(Update{ID: "one", URL: new(secret.URL("https://moved/"))})
	if e := s.ByID.Get("one"); e.State() != StateHealthy {
		t.Errorf("after a URL change: got state %s, want healthy", e.State())
	}
	if r := s.ReportHealth(ReportHealth{
		ID: "one", EndpointVersion: 2, Health: failingHealth,
	}); rejectionKind(r) != rejection.VersionMismatch {
		t.Errorf("report for the previous URL: got %+v, want Outdated", r)
	}
}

func TestAccountCannotEnableEndpointDisabledByOperator(t *testing.T) {
	enable, disable := SetDisabled{ID: "one", Account: "a"},
		SetDisabled{ID: "one", Account: "a", Disabled: true, At: testTime(1)}
	disableByOperator := SetDisabled{ID: "one", Disabled: true, At: testTime(2)}
	for _, c := range []struct {
		name              string
		commands          []SetDisabled
		state             string
		reason            string
		wantLastRejection rejection.Kind
	}{
		{"disable", []SetDisabled{disable}, StateDisabled, DisabledByAccount, ""},
		{"disable, then enable", []SetDisabled{disable, enable}, StateHealthy, "", ""},
		{"disabled by an operator", []SetDisabled{disable, disableByOperator}, StateDisabled, DisabledByOperator, ""},
		{"account cannot undo an operator", []SetDisabled{disableByOperator, enable}, StateDisabled, DisabledByOperator,
			rejection.Forbidden},
		{"enabled by an operator", []SetDisabled{disableByOperator, {ID: "one"}}, StateHealthy, "", ""},
	} {
		s, lastResult := newStateWithEndpoint(t), Result{}
		for _, cmd := range c.commands {
			lastResult = s.SetDisabled(cmd)
		}
		if e := s.ByID.Get("one"); e.State() != c.state || e.DisabledReason != c.reason ||
			rejectionKind(lastResult) != c.wantLastRejection {
			t.Errorf("%s: got state %s, reason %q, rejection %q", c.name, e.State(),
				e.DisabledReason, rejectionKind(lastResult))
		}
	}
}

// The tombstone of a deleted endpoint must be kept for as long as messages to that endpoint may be
// pending.
func TestDeleteKeepsTombstoneUntilRetentionEnds(t *testing.T) {
	s := newStateWithEndpoint(t)
	s.Create(newTestEndpoint("two", "b"), 1)
	s.Delete(Delete{ID: "one", At: testTime(1)})
	if _, known := s.DeletedAtByID["one"]; !known || s.EndpointsOf("a") != nil || s.ByID.Get("one") != nil {
		t.Errorf("after Delete: got %+v, want only a tombstone", s)
	}
	end := testTime(1).Add(tombstoneRetention)
	s.DeleteForAccount("b", testTime(2))
	if accounts := slices.Collect(s.AccountsWithExpiredHistory(end)); len(accounts) > 0 {
		t.Errorf("the tombstones of %v expired too early", accounts)
	}
	s.DeleteExpiredHistory("a", end.Add(time.Second))
	s.DeleteExpiredHistory("b", end.Add(time.Second))
	if _, known := s.DeletedAtByID["one"]; known || len(s.DeletedAtByID) != 1 {
		t.Errorf("after tombstoneRetention: got tombstones %+v, want only the newest", s.DeletedAtByID)
	}
}

func compareEntries[K ~string, V any]() cmp.Option {
	return cmp.Transformer("entries", func(m *table.Map[K, V]) map[K]V { return maps.Collect(m.All()) })
}

func TestStateSurvivesSnapshotRoundTrip(t *testing.T) {
	s := newStateWithEndpoint(t)
	s.Create(newTestEndpoint("two", "a"), 2)
	s.Delete(Delete{ID: "two", At: testTime(1)})
	text, err := json.Marshal(s)
	got := NewState()
	if err = errors.Join(err, json.Unmarshal(text, got, json.RejectUnknownMembers(true))); err != nil {
		t.Fatal(err)
	}
	got.Reindex()
	if diff := cmp.Diff(s, got, cmp.AllowUnexported(State{}), compareEntries[string, *Endpoint](),
		compareEntries[message.AccountID, []Tombstone](),
		compareEntries[message.AccountID, []AppliedChange]()); diff != "" {
		t.Error(diff)
	}
}

// Restoring a backup must not undo endpoint changes that were made after the backup was taken.
func TestRestoreKeepsEndpointChangesMadeAfterBackup(t *testing.T) {
	backup, newerState := newStateWithEndpoint(t), newStateWithEndpoint(t)
	for _, s := range []*State{backup, newerState} {
		s.Create(newTestEndpoint("two", "a"), 3)
	}
	newerState.RotateSecret(RotateSecret{ID: "one", Secret: "second", At: testTime(5)})
	newerState.Delete(Delete{ID: "two", At: testTime(5)})
	backup.ApplyChangesFrom(newerState)
	if backup.ByID.Get("one").Secret.Secret != "second" || backup.ByID.Get("two") != nil ||
		backup.DeletedAtByID["two"] != testTime(5) {
		t.Errorf("got %+v, want the rotated secret and the deletion", backup)
	}
}

func TestEndpointStaysDeletedAfterItsTombstoneIsDropped(t *testing.T) {
	backup, s := newStateWithEndpoint(t), newStateWithEndpoint(t)
	s.Create(newTestEndpoint("kept", "a"), 2)
	s.Delete(Delete{ID: "one", At: testTime(1)})
	if s.IsForgotten("a", "unknown", testTime(0)) {
		t.Error("an endpoint counts as forgotten although no tombstone was dropped")
	}
	for i := range MaxTombstonesPerAccount {
		s.Create(newTestEndpoint(fmt.Sprint(i), "a"), 2)
		s.Delete(Delete{ID: fmt.Sprint(i), At: testTime(2)})
	}
	if !s.IsForgotten("a", "one", testTime(0)) {
		t.Error("the deleted endpoint does not count as forgotten")
	}
	if s.IsForgotten("a", "kept", testTime(0)) || s.IsForgotten("a", "unreplicated", testTime(3)) {
		t.Error("an endpoint that was not deleted counts as forgotten")
	}
	if backup.ApplyChangesFrom(s); backup.ByID.Get("one") != nil {
		t.Error("restoring a backup brought the deleted endpoint back")
	}
}

func TestValidateReportsInvalidField(t *testing.T) {
	for _, c := range []struct {
		name      string
		e         Endpoint
		wantField string // the invalid field, or "" if the endpoint is valid
	}{
		{"valid", Endpoint{Description: "Büro", EventTypes: []string{"*", "invoice.*", "user.new"},
			Secret:  secret.Signing{Secret: secret.GenerateSigningSecret()},
			Headers: map[string]secret.Text{"Authorization": "Basic x"}}, ""},
		{"two lines", Endpoint{Description: "a\nb"}, "description"},
		{"wildcard without a dot", Endpoint{EventTypes: []string{"*", "invoice*"}}, "types/1"},
		{"short secret", Endpoint{Secret: secret.Signing{Secret: "whsec_AAAA"}}, "secret"},
		{"secret without prefix",
			Endpoint{Secret: secret.Signing{Secret: secret.Text(strings.Repeat("A", 32))}}, "secret"},
		{"Svix header", Endpoint{Headers: map[string]secret.Text{"Svix-Id": "x"}}, "headers/Svix-Id"},
		{"long headers", Endpoint{
			Headers: map[string]secret.Text{"X": secret.Text(strings.Repeat("x", maxHeaderBytes))},
		}, "headers"},
	} {
		got := ""
		if p, rejected := errors.AsType[*rejection.Error](c.e.Validate()); rejected {
			got = p.Fields[0].Name
		}
		if got != c.wantField {
			t.Errorf("%s: got invalid field %q, want %q", c.name, got, c.wantField)
		}
	}
	if id := NewID(); !IsID(id) || IsID(id[1:]) || IsID("https://example.org/a") {
		t.Errorf("IsID does not distinguish %s from a truncated ID or a URL", id)
	}
}

// Custom headers must not override headers that the connection or the signature depends on, and
// must not allow header injection.
func TestValidateRejectsReservedAndMalformedHeaders(t *testing.T) {
	isHeaderRejected := func(name, value string) bool {
		return Endpoint{Headers: map[string]secret.Text{name: secret.Text(value)}}.Validate() != nil
	}
	for name, value := range map[string]string{"Authorization": "Basic dXNlcjpwYXNz", "X-Api-Key": "a b;c",
		"Cookie":   "a=b",
		"webhooks": "x"} {
		if isHeaderRejected(name, value) {
			t.Errorf("%s: %q was rejected, want it accepted", name, value)
		}
	}
	for name, value := range map[string]string{"Host": "a", "content-length": "1", "Content-Type": "a/b",
		"Transfer-Encoding": "chunked", "Webhook-Signature": "v1,", "webhook-id": "1", "forebay-event-type": "a",
		"Connection": "close", "Proxy-Authorization": "x", "X-Cr": "a\rb", "X-Lf": "a\nHost: b", "X-Nul": "a\x00",
		"X-Empty": "",
		"":        "x", "X A": "x", "X:": "x"} {
		if !isHeaderRejected(name, value) {
			t.Errorf("%s: %q was accepted, want it rejected", name, value)
		}
	}
}

func TestImportRejectsEndpointThatAnotherAccountHas(t *testing.T) {
	for account, wantRejected := range map[string]bool{"a": false, "b": true} {
		added, err := newStateWithEndpoint(t).Import(newTestEndpoint("one", account))
		if added || (err != nil) != wantRejected {
			t.Errorf("account %s: added = %v, error %v; want rejected = %v", account, added, err, wantRejected)
		}
	}
}

func TestDescriptionMayHaveAnyCharactersButControls(t *testing.T) {
	for text, wantValid := range map[string]bool{
		"山田\u3000太郎": true, "علی\u200cرضا": true, "Dr.\u00a0Meier": true, "👩\u200d💻": true,
		"a\nb": false, "a\x1b": false, "a\u2028b": false, "a\u2029b": false, "a\u202eb": false,
	} {
		if fields := (Update{Description: &text}).invalidFields(); (len(fields) == 0) != wantValid {
			t.Errorf("%q: got %v, want valid: %v", text, fields, wantValid)
		}
	}
}
