package acceptance

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
)

// withLimits puts the account "small" on a plan of these limits.
func withLimits(window time.Duration, t account.Plan) appliancetest.Option {
	return func(c *config.Config) {
		t.Mode, t.HighestPriority = cmp.Or(t.Mode, "enforce"), cmp.Or(t.HighestPriority, "critical")
		t.MaxEndpoints = cmp.Or(t.MaxEndpoints, 100)
		c.RateLimiting.Window = account.Duration(window)
		c.RateLimiting.Plans["small"] = t
	}
}

func smallAccount(t *testing.T, n *appliancetest.Node) string {
	t.Helper()
	return appliancetest.EnsureAccount(t, n.Admin, "small", "small")
}

type limitedAnswer struct {
	status     int
	header     http.Header
	Code       string   `json:"code"`
	Violated   []string `json:"violated-policies"`
	RetryAfter int      `json:"retry_after_seconds"`
}

func submitAs(t *testing.T, n *appliancetest.Node, key, path, kind, body string) (limitedAnswer, string) {
	t.Helper()
	method := http.MethodPost
	if body == "" {
		method = http.MethodGet
	}
	r, err := http.NewRequestWithContext(t.Context(), method, n.URL+path, strings.NewReader(body))
	must(t, "make a request", err)
	r.Header.Set("Authorization", "Bearer "+key)
	r.Header.Set("Content-Type", kind)
	answer, err := n.Client.Do(r)
	if err != nil {
		t.Errorf("submit: %v", err)
		return limitedAnswer{}, ""
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	must(t, "read an answer", err)
	a := limitedAnswer{status: answer.StatusCode, header: answer.Header}
	if answer.StatusCode >= 400 {
		must(t, "decode "+string(text), json.Unmarshal(text, &a))
	}
	return a, string(text)
}

const storeBody = `{"channel":"archive","body":"x"}`

var (
	policyForm = regexp.MustCompile(`^"minute";q=\d+;w=\d+,"burst";q=\d+;w=\d+,"concurrent";q=\d+;qu="concurrent-requests"$`)
	stateForm  = regexp.MustCompile(`^"(minute|burst|concurrent)";r=\d+;t=\d+$`)
)

func TestLimitsAreExactAndRetryAfterSuffices(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const limit, window = 20, 5 * time.Second
		n := appliancetest.Start(t, withLimits(window, account.Plan{RequestsPerMinute: limit, Burst: limit, Concurrent: 4}))
		key := smallAccount(t, n)
		took := 0
		var refused limitedAnswer
		for refused.status == 0 && took <= limit {
			began := time.Now()
			a, text := submitAs(t, n, key, "/v1/messages", "application/json", storeBody)
			if !policyForm.MatchString(a.header.Get("RateLimit-Policy")) || !stateForm.MatchString(a.header.Get("RateLimit")) {
				t.Fatalf("RateLimit-Policy %q, RateLimit %q", a.header.Get("RateLimit-Policy"), a.header.Get("RateLimit"))
			}
			switch a.status {
			case 202:
				took++
			case 429:
				refused = a
			default:
				t.Fatalf("got %d %s after %s", a.status, text, time.Since(began))
			}
		}
		if took != limit {
			t.Fatalf("%d accepted, want %d", took, limit)
		}
		wait, err := strconv.Atoi(refused.header.Get("Retry-After"))
		if err != nil || wait < 1 || wait != refused.RetryAfter || len(refused.Violated) != 1 {
			t.Fatalf("Retry-After %q, problem %+v", refused.header.Get("Retry-After"), refused)
		}
		if left := refused.header.Get("RateLimit"); !strings.Contains(left, ";r=0;") {
			t.Errorf("refused for %s, and RateLimit is %q", refused.Violated, left)
		}
		time.Sleep(time.Duration(wait) * time.Second) // what the client is told
		if a, text := submitAs(t, n, key, "/v1/messages", "application/json", storeBody); a.status != 202 {
			t.Errorf("after Retry-After: got %d %s", a.status, text)
		}
		if _, text := submitAs(t, n, key, "/v1/limits", "application/json", ""); !strings.Contains(text, `"plan":"small"`) || !strings.Contains(text, `"remaining"`) {
			t.Errorf("GET /v1/limits: %s", text)
		}
	})
}

// beginMessage sends a message to a node but for its end, so that it is in flight until
// finish, which wants it accepted.
func beginMessage(t *testing.T, n *appliancetest.Node, key string) (finish func()) {
	t.Helper()
	body, rest := io.Pipe()
	r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, n.URL+"/v1/messages", body)
	must(t, "make a request", err)
	r.Header.Set("Authorization", "Bearer "+key)
	r.Header.Set("Content-Type", "application/json")
	var answered sync.WaitGroup
	answered.Go(func() {
		answer, err := n.Client.Do(r)
		if err != nil || answer.StatusCode != 202 {
			t.Errorf("a request that was finished late: %v, %+v", err, answer)
			return
		}
		answer.Body.Close()
	})
	_, err = io.WriteString(rest, storeBody[:1])
	must(t, "begin a body", err)
	return func() {
		_, err := io.WriteString(rest, storeBody[1:])
		must(t, "end a body", errors.Join(err, rest.Close()))
		answered.Wait()
	}
}

// TestClusterConcurrentRequests: an account's requests in flight are counted over all
// nodes. With as many as its plan has, spread over three, none takes another.
func TestClusterConcurrentRequests(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const concurrent = 6
		c := appliancetest.StartCluster(t, 3, withLimits(time.Minute, account.Plan{RequestsPerMinute: 6000, Burst: 6000, Concurrent: concurrent}))
		key := smallAccount(t, c.Nodes[c.Leader()])
		c.WaitForKey(key)
		var finish []func()
		for i := range concurrent {
			node := c.Nodes[uint16(i%3+1)]
			finish = append(finish, beginMessage(t, node, key))
			appliancetest.Eventually(t, time.Minute, "the request is in flight", func() bool {
				_, text := submitAs(t, node, key, "/v1/limits", "", "")
				return strings.Contains(text, fmt.Sprintf(`"in_flight":%d`, i/3+1))
			})
		}
		for node, n := range c.Nodes {
			if a, text := submitAs(t, n, key, "/v1/messages", "application/json", storeBody); a.status != 429 || a.Code != "too_many_concurrent" {
				t.Errorf("one more, on node %d: got %d %s", node, a.status, text)
			}
		}
		finish[0]()
		for node, n := range c.Nodes { // one after the other: there is one place
			appliancetest.Eventually(t, time.Minute, fmt.Sprintf("the place that is free is for node %d, too", node), func() bool {
				a, _ := submitAs(t, n, key, "/v1/messages", "application/json", storeBody)
				return a.status == 202
			})
		}
		for _, f := range finish[1:] {
			f()
		}
	})
}

// TestTooManyInFlightIsSaidAtOnce: who has as many requests in flight as the plan
// allows is told so, and not after a wait for slots that nobody has.
func TestTooManyInFlightIsSaidAtOnce(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const concurrent = 3
		n := appliancetest.Start(t, withLimits(time.Minute, account.Plan{RequestsPerMinute: 600, Burst: 600, Concurrent: concurrent}))
		key := smallAccount(t, n)
		var finish []func()
		for range concurrent {
			finish = append(finish, beginMessage(t, n, key))
		}
		appliancetest.Eventually(t, time.Minute, "all of them are in flight", func() bool {
			_, text := submitAs(t, n, key, "/v1/limits", "", "")
			return strings.Contains(text, fmt.Sprintf(`"in_flight":%d`, concurrent))
		})
		began := time.Now()
		a, text := submitAs(t, n, key, "/v1/messages", "application/json", storeBody)
		if a.status != 429 || a.Code != "too_many_concurrent" || !slices.Equal(a.Violated, []string{"concurrent"}) ||
			a.header.Get("Retry-After") != "1" || !strings.HasPrefix(a.header.Get("RateLimit"), `"concurrent";r=0;`) {
			t.Errorf("one more: got %d %s, %v", a.status, text, a.header)
		}
		if took := time.Since(began); took != 0 {
			t.Errorf("the rejection took %s, want no wait", took)
		}
		for _, f := range finish {
			f()
		}
		if a, text := submitAs(t, n, key, "/v1/messages", "application/json", storeBody); a.status != 202 {
			t.Errorf("after them: got %d %s", a.status, text)
		}
	})
}

// TestAPlanHasItsChannels: of those that the appliance has, a plan may have some.
func TestAPlanHasItsChannels(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks, withLimits(time.Hour,
			account.Plan{RequestsPerMinute: 100, Burst: 30, Concurrent: 4, MessagesPerDay: 5, Channels: []string{"email", "webhook"}}))
		key, hooks := smallAccount(t, n), appliancetest.NewWebhookReceiver(t)
		zone, told := "Pacific/Kiritimati", hooks.URL+"/told" // UTC+14
		_, err := n.Admin.PatchAccount(t.Context(), "small", account.Changes{TimeZone: &zone, CallbackURL: &told})
		must(t, "give the account a time zone", err)
		for body, want := range map[string]int{storeBody: 403, `{"channel":"webhook","to":"https://x.invalid/","body":"b"}`: 202} {
			if a, text := submitAs(t, n, key, "/v1/messages", "application/json", body); a.status != want || want == 403 && a.Code != "forbidden" {
				t.Errorf("%s: got %d %s, want %d", body, a.status, text, want)
			}
		}
		appliancetest.Eventually(t, time.Minute, "the group has the plans of the file", func() bool { return drift(t, n) == nil })
		wantQuota(t, n, key, zone)
		appliancetest.Eventually(t, time.Minute, "the account is told at 80 and 100 %", func() bool {
			all := strings.Join(hooks.Bodies("/told"), "\n")
			return strings.Count(all, `"quota.reached"`) == 2 && strings.Contains(all, `"percent":80`) && strings.Contains(all, `"percent":100`)
		})
	})
}

// wantQuota uses up the last four of five messages that an account has a day.
func wantQuota(t *testing.T, n *appliancetest.Node, key, name string) {
	t.Helper()
	zone, err := time.LoadLocation(name)
	must(t, "load the time zone", err)
	var a limitedAnswer
	for i := range 5 {
		want := 202
		if i == 4 {
			want = 429
		}
		var text string
		if a, text = submitAs(t, n, key, "/v1/messages", "application/json", `{"channel":"webhook","to":"https://x.invalid/","body":"b"}`); a.status != want {
			t.Errorf("message %d: got %d %s, want %d", i+1, a.status, text, want)
		}
	}
	now := time.Now().In(zone)
	left := int(math.Ceil(time.Date(now.Year(), now.Month(), now.Day()+1, 0, 0, 0, 0, zone).Sub(now).Seconds())) + 1 // the limiter adds a second
	if a.Code != "rate_limited" || !slices.Equal(a.Violated, []string{"day"}) || a.RetryAfter != left {
		t.Errorf("refused with %+v, want the day's end in %d s", a, left)
	}
	if policy := a.header.Get("RateLimit-Policy"); !strings.Contains(policy, `,"day";q=5;w=86400`) || !strings.HasPrefix(a.header.Get("RateLimit"), `"day";r=0;t=`) {
		t.Errorf("RateLimit-Policy: %s, RateLimit: %s", policy, a.header.Get("RateLimit"))
	}
	if _, text := submitAs(t, n, key, "/v1/limits", "", ""); !strings.Contains(text, `"per_day":5`) || !strings.Contains(text, `"day":0`) {
		t.Errorf("GET /v1/limits: %s", text)
	}
	if v, err := n.Admin.Limits(t.Context(), "small"); err != nil || len(v.Quotas) != 1 || v.Quotas[0].Remaining != 0 || v.Quotas[0].Limit != 5 {
		t.Errorf("an operator sees %+v, %v", v, err)
	}
}

func TestLimitsChargeABatchByLine(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, withLimits(time.Hour, account.Plan{RequestsPerMinute: 100, Burst: 30, Concurrent: 4}))
		key := smallAccount(t, n)
		_, text := submitAs(t, n, key, "/v1/messages/batch", "application/x-ndjson", strings.Repeat(storeBody+"\n", 50))
		accepted, limited := 0, 0
		for lines := bufio.NewScanner(strings.NewReader(text)); lines.Scan(); {
			switch line := lines.Text(); {
			case strings.Contains(line, `"status":"accepted"`):
				accepted++
			case strings.Contains(line, `"code":"burst_limited"`) && strings.Contains(line, `"retry_after_seconds"`):
				limited++
			}
		}
		if accepted != 30 || limited != 20 {
			t.Errorf("%d accepted and %d limited, want 30 and 20:\n%s", accepted, limited, text)
		}
		appliancetest.Eventually(t, time.Minute, "the status names it among the busiest, with what it has sent", func() bool {
			status, err := n.Admin.Status(t.Context())
			must(t, "ask for the status", err)
			return slices.Contains(status.Limiter.TopAccounts, limiter.AccountRate{Account: "small", Plan: "small", Messages: 30, Limit: 100})
		})
	})
}

// TestClusterOneLimitForAllNodes: one hot account on three nodes gets all of its plan, and no
// more. What comes of a node that is left alone is in limits_without_quorum_test.go.
func TestClusterOneLimitForAllNodes(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const limit = 60
		c := appliancetest.StartCluster(t, 3, withLimits(time.Hour, account.Plan{RequestsPerMinute: limit, Burst: limit, Concurrent: 30}))
		key := smallAccount(t, c.Nodes[c.Leader()])
		c.WaitForKey(key)
		takings := appliancetest.NewAcceptanceLog()
		send := func(times int) {
			var clients sync.WaitGroup
			for number, n := range c.Nodes {
				target := n.Target()
				target.APIKey = key
				clients.Go(func() {
					for range times {
						takings.Submit(target, int(number))
					}
				})
			}
			clients.Wait()
		}
		send(limit)
		// A node that was refused takes that as read for a second, and what another has
		// in stock comes back after one.
		appliancetest.Eventually(t, time.Minute, "all of the plan is used", func() bool { send(1); return takings.Count("202") >= limit })
		send(limit / 4)
		if got := takings.Count("202"); got != limit {
			t.Errorf("%d taken by all nodes, want %d: %s", got, limit, takings.Summary())
		}
	})
}
