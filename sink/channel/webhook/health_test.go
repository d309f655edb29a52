package webhook

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// fakeCluster stands in for the replicated endpoint state. It counts health reports, and rejects
// them while err is set.
type fakeCluster struct {
	*endpoint.State
	reportCount int
	err         error
}

func newFakeCluster(t *testing.T, urls ...string) *fakeCluster {
	t.Helper()
	cluster := &fakeCluster{State: endpoint.NewState()}
	for i, url := range urls {
		e := endpoint.Endpoint{
			ID: endpointID(i), Account: "acme", URL: secret.URL(url), Secret: secret.Signing{Secret: newSecret},
		}
		if r := cluster.Create(e, len(urls)); r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	return cluster
}

// endpointID returns the ID of the nth endpoint of a fakeCluster, counting from 0.
func endpointID(n int) string { return fmt.Sprintf("ep_aaaaaaaaaaaaaaa%c", 'a'+n) }

func (cluster *fakeCluster) Get(id string) (e *endpoint.Endpoint, deleted bool) {
	_, deleted = cluster.DeletedAtByID[id]
	return cluster.ByID.Get(id), deleted
}

func (cluster *fakeCluster) ReportHealth(_ context.Context, c endpoint.ReportHealth) (*endpoint.Endpoint, error) {
	cluster.reportCount++
	if cluster.err != nil {
		return nil, cluster.err
	}
	r := cluster.State.ReportHealth(c)
	if r.Err != nil {
		return nil, r.Err
	}
	return r.Endpoint, nil
}

type healthFixture struct {
	*HealthMonitor
	cluster         *fakeCluster
	warnedEndpoints []*endpoint.Endpoint
}

// newHealthFixture returns the HealthMonitor of a freshly started process, with MaxFailureDuration
// set to 100 hours.
func newHealthFixture(cluster *fakeCluster) *healthFixture {
	fixture := &healthFixture{cluster: cluster}
	fixture.HealthMonitor = NewHealthMonitor(slog.New(slog.DiscardHandler))
	fixture.Endpoints, fixture.MaxFailureDuration = cluster, 100*time.Hour
	fixture.WarnEndpointOwner = func(_ context.Context, e *endpoint.Endpoint) {
		fixture.warnedEndpoints = append(fixture.warnedEndpoints, e)
	}
	return fixture
}

// recordResult records the result of a request to the nth endpoint.
func (fixture *healthFixture) recordResult(t *testing.T, n int, result requestResult) {
	t.Helper()
	e := fixture.cluster.ByID.Get(endpointID(n))
	if e.IsDisabled() {
		t.Fatalf("%s got a request at %s although it is disabled", e.ID, result.at)
	}
	fixture.recordEndpointResult(t.Context(), e, result)
}

func (fixture *healthFixture) recordFailure(t *testing.T, n int, at time.Time) {
	t.Helper()
	fixture.recordResult(t, n, requestResult{at: at})
}

func (fixture *healthFixture) recordGoneResponse(t *testing.T, n int, at time.Time) {
	t.Helper()
	fixture.recordResult(t, n, requestResult{at: at, endpointGone: true})
}

func (fixture *healthFixture) endpointState(n int) string {
	return fixture.cluster.ByID.Get(endpointID(n)).State()
}

func baseTimePlusHours(n int) time.Time {
	return time.Date(2026, 11, 24, 12, 0, 0, 0, time.UTC).Add(time.Duration(n) * time.Hour)
}

// When an endpoint keeps failing, its account is warned after a fifth of MaxFailureDuration, and
// the endpoint is disabled after MaxFailureDuration. The warning and the disabling each happen
// exactly once, even if the process restarts in between.
func TestFailingEndpointIsWarnedThenDisabled(t *testing.T) {
	cluster := newFakeCluster(t, "https://a/")
	var got []*endpoint.Endpoint
	for hour := 0; !cluster.ByID.Get(endpointID(0)).IsDisabled() && hour < 110; hour++ {
		fixture := newHealthFixture(cluster) // a new fixture simulates a restart of the node
		fixture.recordFailure(t, 0, baseTimePlusHours(hour))
		got = append(got, fixture.warnedEndpoints...)
	}
	if len(got) != 2 || !got[0].DisableWarningSent || got[0].IsDisabled() ||
		got[1].DisabledReason != endpoint.DisabledAfterFailures {
		t.Errorf("got notifications %+v, want a warning and then the disabled endpoint", got)
	}
	if cluster.reportCount != 3 {
		t.Errorf("got %d health reports, want 3 (failing, warned, disabled)", cluster.reportCount)
	}
}

// A 410 response must disable the endpoint. If the change cannot be published to the cluster, the
// monitor must try again after a later request to the endpoint.
func TestDisablingEndpointAfter410IsRetriedIfPublishFails(t *testing.T) {
	cluster := newFakeCluster(t, "https://a/", "https://b/")
	cluster.err = errors.New("no leader")
	fixture := newHealthFixture(cluster)
	for minute := range 9 {
		fixture.recordGoneResponse(t, 0, baseTimePlusHours(0).Add(time.Duration(minute)*time.Minute))
	}
	if cluster.reportCount != 1 || fixture.endpointState(0) != endpoint.StateHealthy ||
		len(fixture.warnedEndpoints) > 0 {
		t.Fatalf("while the cluster rejects reports: got %d reports, state %s, %d warnings; want 1, healthy, 0",
			cluster.reportCount, fixture.endpointState(0), len(fixture.warnedEndpoints))
	}
	cluster.err = nil
	fixture.recordGoneResponse(t, 0, baseTimePlusHours(1))
	if fixture.endpointState(0) != endpoint.StateDisabled || len(fixture.warnedEndpoints) != 1 ||
		fixture.warnedEndpoints[0].DisabledReason != endpoint.DisabledAfterHTTP410 ||
		fixture.endpointState(1) != endpoint.StateHealthy {
		t.Errorf("got state %s and warnings %+v; the other endpoint is %s",
			fixture.endpointState(0), fixture.warnedEndpoints, fixture.endpointState(1))
	}
}

func TestSuccessResetsFailingState(t *testing.T) {
	fixture := newHealthFixture(newFakeCluster(t, "https://a/"))
	fixture.recordFailure(t, 0, baseTimePlusHours(0))
	fixture.recordFailure(t, 0, baseTimePlusHours(15))
	if fixture.endpointState(0) != endpoint.StateFailing {
		t.Fatalf("after 15 hours: got state %s, want failing", fixture.endpointState(0))
	}
	fixture.recordResult(t, 0, requestResult{at: baseTimePlusHours(16), ok: true})
	if fixture.endpointState(0) != endpoint.StateHealthy {
		t.Errorf("after a success: got state %s, want healthy", fixture.endpointState(0))
	}
	fixture.recordFailure(t, 0, baseTimePlusHours(60))
	if len(fixture.warnedEndpoints) != 0 {
		t.Errorf("failures before the success caused the warnings %v", fixture.warnedEndpoints)
	}
}

func TestFlappingEndpointIsMarkedFailingOncePerInterval(t *testing.T) {
	fixture := newHealthFixture(newFakeCluster(t, "https://a/"))
	for elapsed := time.Duration(0); elapsed < time.Hour; elapsed += time.Minute {
		at := baseTimePlusHours(0).Add(elapsed)
		fixture.recordFailure(t, 0, at)
		isFailing := fixture.endpointState(0) == endpoint.StateFailing
		if isFailing != (elapsed%healthPublishInterval == 0) {
			t.Fatalf("after %s: got state %s", elapsed, fixture.endpointState(0))
		}
		fixture.recordResult(t, 0, requestResult{at: at, ok: true})
	}
	if got := fixture.cluster.reportCount; got != 12 {
		t.Errorf("got %d health reports in an hour, want 12", got)
	}
}

// Without a leader, each report holds a delivery slot until it times out.
func TestFlappingEndpointDoesNotRepeatAFailedReport(t *testing.T) {
	fixture := newHealthFixture(newFakeCluster(t, "https://a/"))
	fixture.cluster.err = errors.New("no leader")
	for range 50 {
		fixture.recordFailure(t, 0, baseTimePlusHours(0))
		fixture.recordResult(t, 0, requestResult{at: baseTimePlusHours(0), ok: true})
	}
	if got := fixture.cluster.reportCount; got != 1 {
		t.Errorf("got %d health reports, want 1", got)
	}
	fixture.cluster.err = nil
	fixture.recordFailure(t, 0, baseTimePlusHours(1))
	if e, _ := fixture.cluster.Get(endpointID(0)); !e.FailingSince.Equal(baseTimePlusHours(1)) {
		t.Errorf("failing since %s, want the first failure after the last success", e.FailingSince)
	}
}

func TestOwnerIsWarnedAlthoughTheAttemptHasTimedOut(t *testing.T) {
	fixture := newHealthFixture(newFakeCluster(t, "https://a/"))
	fixture.recordFailure(t, 0, baseTimePlusHours(0))
	warningErr := errors.New("no warning")
	fixture.WarnEndpointOwner = func(ctx context.Context, _ *endpoint.Endpoint) {
		warningErr = ctx.Err()
	}
	ctx, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	e, _ := fixture.cluster.Get(endpointID(0))
	fixture.recordEndpointResult(ctx, e, requestResult{at: baseTimePlusHours(30)})
	if warningErr != nil {
		t.Error(warningErr)
	}
}

// Earlier failures no longer count after an endpoint is re-enabled or its URL changes.
func TestEndpointChangeDiscardsEarlierFailures(t *testing.T) {
	for name, change := range map[string]func(*fakeCluster) endpoint.Result{
		"re-enabled": func(cluster *fakeCluster) endpoint.Result {
			return cluster.SetDisabled(endpoint.SetDisabled{ID: endpointID(0)})
		},
		"URL changed": func(cluster *fakeCluster) endpoint.Result {
			return cluster.Update(endpoint.Update{ID: endpointID(0), URL: new(secret.URL("https://b/"))})
		},
	} {
		fixture := newHealthFixture(newFakeCluster(t, "https://a/"))
		fixture.recordFailure(t, 0, baseTimePlusHours(0))
		endpointBeforeChange := fixture.cluster.ByID.Get(endpointID(0))
		fixture.recordFailure(t, 0, baseTimePlusHours(1))
		if r := change(fixture.cluster); r.Err != nil || fixture.endpointState(0) != endpoint.StateHealthy {
			t.Fatalf("%s: %+v", name, r)
		}
		// Report the failure of a request that started before the endpoint was changed.
		fixture.recordEndpointResult(t.Context(), endpointBeforeChange, requestResult{at: baseTimePlusHours(80)})
		fixture.recordFailure(t, 0, baseTimePlusHours(90))
		if !fixture.cluster.ByID.Get(endpointID(0)).FailingSince.Equal(baseTimePlusHours(90)) {
			t.Errorf("%s: a failure from before the change was counted: state %s since %s",
				name, fixture.endpointState(0), fixture.cluster.ByID.Get(endpointID(0)).FailingSince)
		}
	}
}

// If an endpoint's only two failures are a week apart, the second failure must cause a warning
// rather than disable the endpoint.
func TestRarelyUsedEndpointGetsWarningBeforeBeingDisabled(t *testing.T) {
	fixture := newHealthFixture(newFakeCluster(t, "https://a/"))
	fixture.recordFailure(t, 0, baseTimePlusHours(0))
	fixture.recordFailure(t, 0, baseTimePlusHours(170))
	if fixture.endpointState(0) != endpoint.StateFailing || len(fixture.warnedEndpoints) != 1 {
		t.Errorf("got state %s and warnings %+v, want failing and one warning",
			fixture.endpointState(0), fixture.warnedEndpoints)
	}
}

// Send uses each endpoint's own secret, headers and current URL, and sends nothing to a disabled
// endpoint.
func TestSendUsesCurrentEndpointSettings(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		rules := fakes.NewFaultRules(t, 1).ForRecipient("/gone", "410")
		r := fakes.NewWebhookReceiver(t, false, rules, newSecret)
		cluster := newFakeCluster(t, r.URL()+"/a?key=1", r.URL()+"/gone")
		cluster.Update(endpoint.Update{
			ID: endpointID(0), Headers: map[string]*secret.Text{
				"Authorization": new(secret.Text("Bearer 4711")), "User-Agent": new(secret.Text("x")),
			},
		})
		fixture := newHealthFixture(cluster)
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true},
			HealthMonitor: fixture.HealthMonitor, Endpoints: cluster}, oldSecret)
		send := func(to string) string {
			_, err := c.Send(t.Context(), newDelivery(to, "{}"))
			if err == nil {
				return ""
			}
			return outcomeName(err) + " " + requireDeliveryError(t, err).Code
		}
		for _, want := range []string{"permanent_failure recipient_refused", "permanent_failure endpoint_disabled"} {
			if got := send(endpointID(1)); got != want {
				t.Errorf("endpoint that responds with 410: got %s, want %s", got, want)
			}
		}
		if got := send(endpointID(0)); got != "" {
			t.Errorf("another endpoint on the same host: got %s; receiver reports violations %q", got, r.Violations())
		}
		if got := send(endpointID(2)); got != "not_attempted channel_unavailable" {
			t.Errorf("endpoint unknown to this node: got %s", got)
		}
		cluster.Update(endpoint.Update{ID: endpointID(0), URL: new(secret.URL(r.URL() + "/b"))})
		if got := send(endpointID(0)); got != "" {
			t.Errorf("after the URL changed: got %s", got)
		}
		requests := r.Requests()
		if len(requests) != 3 || requests[1].Path != "/a" || requests[2].Path != "/b" {
			t.Fatalf("got requests %+v", requests)
		}
		if h := requests[1].Header; h.Get("Authorization") != "Bearer 4711" || h.Get("User-Agent") != "Forebay" {
			t.Errorf("headers: %v", h)
		}
		// This message is addressed to the endpoint's URL instead of the endpoint's ID, so it is
		// signed with the account's secret. The receiver accepts only the endpoint's secret and
		// must reject the message.
		if got := send(r.URL() + "/b"); got != "temporary_failure recipient_refused" {
			t.Errorf("direct URL signed with the account's secret: got %q, want a rejection", got)
		}
	})
}

func TestWhichFailingDomainsAreAnOutage(t *testing.T) {
	// A step sends to count URLs, waits, and checks the verdict. The status 0 stands for expiry.
	type step struct {
		account, pattern string
		count, status    int
		wait             time.Duration
		isOutage         bool
	}
	const ann, bob, others = "https://ann%d.co.uk", "https://192.0.%d.1", "https://other%d.org"
	const second, hour = time.Second, time.Hour
	for name, steps := range map[string][]step{
		"one domain":  {{"ann", "https://job%[1]d.shop.co.uk/jobs/%[1]d", 50, 500, second, false}},
		"one account": {{"ann", ann, 9, 500, second, false}, {"ann", ann, 10, 500, hour, true}},
		"one account among several": {{"bob", bob, 1, 200, second, false},
			{"ann", ann, 199, 500, second, false}, {"bob", bob, 1, 500, second, true}},
		"half": {{"ann", others, 100, 200, second, false}, {"ann", ann, 100, 500, second, false}},
		"three in a row, and their retries after a success": {{"cat", others, 20, 200, hour, false},
			{"ann", ann, 2, 500, hour, false}, {"bob", bob, 1, 500, 2 * hour, true},
			{"cat", others, 20, 200, hour, false},
			{"ann", ann, 2, 500, second, false}, {"bob", bob, 1, 500, hour, false}},
		"three dead domains, and then the fourth": {
			{"ann", ann, 1, 500, 0, false}, {"bob", bob, 2, 500, 0, true},
			{"bob", others, 1, 200, hour, false},
			{"ann", ann, 1, 500, 0, false}, {"bob", bob, 2, 500, hour, false},
			{"bob", others, 1, 500, second, true}},
		"retries that outlast their batch by more than a day": {
			{"ann", ann, 8, 500, second, false}, {"cat", others, 100, 200, second, false},
			{"bob", bob, 8, 500, second, false}, {"cat", others, 100, 200, 20 * hour, false},
			{"ann", ann, 8, 500, 0, false}, {"bob", bob, 8, 500, 20 * hour, false},
			{"ann", ann, 8, 500, 0, false}, {"bob", bob, 8, 500, second, false}},
		"domains that worked days ago": {{"cat", others, 20, 200, 48 * hour, false},
			{"ann", ann, 1, 500, 0, false}, {"bob", bob, 1, 500, 0, false},
			{"cat", others, 1, 200, hour, false},
			{"ann", ann, 1, 500, 0, false}, {"bob", bob, 1, 500, 0, false},
			{"cat", others, 1, 500, second, true}},
		"expiry, and a day of silence": {{"ann", ann, 2, 0, hour, false},
			{"bob", bob, 1, 0, 24*hour - second, true}, {wait: second}},
		"expiry at working domains": {{"ann", ann, 10, 200, hour, false},
			{"ann", ann, 10, 0, second, false}},
	} {
		synctest.Test(t, func(t *testing.T) {
			h := newHealthFixture(newFakeCluster(t)).HealthMonitor
			for n, s := range steps {
				for i := range s.count {
					r, to := &message.Record{}, deliveryTarget{}
					r.Account, r.To = s.account, fmt.Sprintf(s.pattern, i)
					if r.Error = new(message.Failure); s.status == 0 {
						h.ObserveExpiry(r)
						continue
					}
					to.url, _ = message.ParseWebhookURL(r.To, false)
					err := map[int]error{500: errors.New(http.StatusText(500))}[s.status]
					h.observeAttempt(t.Context(), r, to, time.Now(), s.status, err)
				}
				time.Sleep(s.wait)
				if s.count == 0 && !h.CountRecentReceivers(true).IsOutage {
					t.Errorf("%s: the outage has ended although messages are waiting", name)
				}
				if got := h.CountRecentReceivers(false); got.IsOutage != s.isOutage {
					t.Errorf("%s, step %d: got %+v", name, n, got)
				}
			}
		})
	}
}

// Three busy domains have requests in flight when the network fails. Those began before the last
// success, like the timeouts of a batch, so only the next messages show the outage.
func TestOutageDuringRequestsToFewDomainsShowsWithNextMessages(t *testing.T) {
	for _, isBacklog := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			h := newHealthFixture(newFakeCluster(t)).HealthMonitor
			send := func(domains int, acceptedAt, startedAt time.Time, ok bool) {
				for i := range domains {
					r := &message.Record{ID: message.RandomID(acceptedAt, 1, message.Normal)}
					h.recordDomainResult(fmt.Sprint(i), requestResult{
						account: fmt.Sprint(i), startedAt: startedAt, at: time.Now(), ok: ok}, r, nil)
				}
			}
			start := time.Now()
			send(50, start, start, true)
			time.Sleep(time.Hour)
			inFlightSince := time.Now().Add(-time.Second)
			send(3, start, inFlightSince, true)
			time.Sleep(15 * time.Second)
			send(3, start, inFlightSince, false)
			if isBacklog {
				send(3, start, time.Now(), false)
			} else {
				send(3, time.Now(), time.Now(), false)
			}
			if got := h.CountRecentReceivers(true); !got.IsOutage {
				t.Errorf("backlog: %v: got %+v", isBacklog, got)
			}
		})
	}
}

func TestTrackedURLsAreBounded(t *testing.T) {
	h := newHealthFixture(newFakeCluster(t)).HealthMonitor
	for n := range maxTrackedURLs + 10 {
		h.recordDomainResult(fmt.Sprint(n), requestResult{}, &message.Record{}, nil)
	}
	if n := len(h.lastResultByDomain); n > maxTrackedURLs {
		t.Errorf("%d URLs are tracked, want at most maxTrackedURLs", n)
	}
}

func TestOldFailuresAreAnOutageAfterARestartOnlyIfNothingSucceeds(t *testing.T) {
	urls := []string{"https://a.org/dead", "https://b.org/dead", "https://c.org/dead"}
	for _, areEndpoints := range []bool{false, true} {
		for _, working := range []string{"", "https://d.org/", "https://a.org/"} {
			synctest.Test(t, func(t *testing.T) {
				h, since := newHealthFixture(newFakeCluster(t, urls...)), time.Now().Add(-time.Hour)
				var to deliveryTarget
				if working != "" {
					to.url, _ = message.ParseWebhookURL(working, false)
					h.observeAttempt(t.Context(), &message.Record{}, to, time.Now(), 200, nil)
				}
				time.Sleep(time.Second)
				for i, url := range urls {
					r := &message.Record{}
					if r.Account = fmt.Sprint(i); areEndpoints {
						h.recordFailure(t, i, since)
						to.endpoint, _ = h.cluster.Get(endpointID(i))
					} else {
						r.Attempts = []message.Attempt{{At: since}}
					}
					to.url, _ = message.ParseWebhookURL(url, false)
					h.observeAttempt(t.Context(), r, to, time.Now(), 500, errors.New("refused"))
				}
				time.Sleep(15*time.Minute - 2*time.Second)
				early := h.CountRecentReceivers(true).IsOutage
				time.Sleep(time.Second)
				if late := h.CountRecentReceivers(true).IsOutage; early || late != (working == "") {
					t.Errorf("endpoints: %v, working: %q: got %v, and then %v",
						areEndpoints, working, early, late)
				}
			})
		}
	}
}
