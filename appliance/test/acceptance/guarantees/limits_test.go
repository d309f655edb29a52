package guarantees

import (
	"bufio"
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

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
)

// rateLimitResponse holds a response's status, its headers, and the rate limit fields from its
// error body (problem details).
type rateLimitResponse struct {
	status           int
	header           http.Header
	Code             string   `json:"code"`
	Detail           string   `json:"detail"`
	ViolatedPolicies []string `json:"violated-policies"`
	RetryAfter       int      `json:"retry_after_seconds"`
}

// requestWithAPIKey sends a POST request with the API key, or a GET request if body is empty. It
// returns the parsed response and the response body.
func requestWithAPIKey(
	t *testing.T, n *appliancetest.Node, key, path, contentType, body string,
) (rateLimitResponse, string) {
	t.Helper()
	method := http.MethodPost
	if body == "" {
		method = http.MethodGet
	}
	req, err := http.NewRequestWithContext(t.Context(), method, n.URL+path, strings.NewReader(body))
	must(t, "make a request", err)
	req.Header.Set("Authorization", "Bearer "+key)
	req.Header.Set("Content-Type", contentType)
	resp, err := n.Client.Do(req)
	if err != nil {
		t.Errorf("submit: %v", err)
		return rateLimitResponse{}, ""
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	must(t, "read the response", err)
	result := rateLimitResponse{status: resp.StatusCode, header: resp.Header}
	if resp.StatusCode >= 400 {
		must(t, "decode "+string(text), json.Unmarshal(text, &result))
	}
	return result, string(text)
}

var (
	policyHeaderPattern = regexp.MustCompile(
		`^"minute";q=\d+;w=\d+,"burst";q=\d+;w=\d+,"concurrent";q=\d+;qu="concurrent-requests"$`)
	rateLimitHeaderPattern = regexp.MustCompile(`^"(minute|burst|concurrent)";r=\d+;t=\d+$`)
)

func TestRateLimitsAreExactAndRetryAfterIsLongEnough(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const limit, window = 20, 5 * time.Second
		n := appliancetest.Start(t,
			acceptance.WithSmallPlan(window, account.Plan{RequestsPerMinute: limit, Burst: limit, MaxConcurrent: 4}))
		key := acceptance.EnsureAccountOnSmallPlan(t, n)
		accepted := 0
		var rejectedResponse rateLimitResponse
		for rejectedResponse.status == 0 && accepted <= limit {
			start := time.Now()
			resp, text := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
				acceptance.ArchiveMessageJSON)
			if !policyHeaderPattern.MatchString(resp.header.Get("RateLimit-Policy")) ||
				!rateLimitHeaderPattern.MatchString(resp.header.Get("RateLimit")) {
				t.Fatalf("RateLimit-Policy %q, RateLimit %q",
					resp.header.Get("RateLimit-Policy"), resp.header.Get("RateLimit"))
			}
			switch resp.status {
			case 202:
				accepted++
			case 429:
				rejectedResponse = resp
			default:
				t.Fatalf("got %d %s after %s", resp.status, text, time.Since(start))
			}
		}
		if accepted != limit {
			t.Fatalf("%d accepted, want %d", accepted, limit)
		}
		wait, err := strconv.Atoi(rejectedResponse.header.Get("Retry-After"))
		if err != nil || wait < 1 || wait != rejectedResponse.RetryAfter ||
			len(rejectedResponse.ViolatedPolicies) != 1 {
			t.Fatalf("Retry-After %q, problem %+v", rejectedResponse.header.Get("Retry-After"), rejectedResponse)
		}
		if header := rejectedResponse.header.Get("RateLimit"); !strings.Contains(header, ";r=0;") {
			t.Errorf("rejected for %s with RateLimit %q, want r=0", rejectedResponse.ViolatedPolicies, header)
		}
		time.Sleep(time.Duration(wait) * time.Second)
		if resp, text := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
			acceptance.ArchiveMessageJSON); resp.status != 202 {
			t.Errorf("after Retry-After: got %d %s", resp.status, text)
		}
		if _, text := requestWithAPIKey(t, n, key, "/v1/limits", "application/json", ""); !strings.Contains(text,
			`"plan":"small"`) || !strings.Contains(text, `"remaining"`) {
			t.Errorf("GET /v1/limits: %s", text)
		}
	})
}

// startPartialRequest starts to submit a message but withholds the end of the body, so the request
// stays in flight. finish completes the request and fails the test unless the message is accepted.
func startPartialRequest(t *testing.T, n *appliancetest.Node, key string) (finish func()) {
	t.Helper()
	body, bodyWriter := io.Pipe()
	r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, n.URL+"/v1/messages", body)
	must(t, "make a request", err)
	r.Header.Set("Authorization", "Bearer "+key)
	r.Header.Set("Content-Type", "application/json")
	var requestWG sync.WaitGroup
	requestWG.Go(func() {
		resp, err := n.Client.Do(r)
		if err != nil || resp.StatusCode != 202 {
			t.Errorf("finish the partial request: got %v, %+v, want 202", err, resp)
			return
		}
		resp.Body.Close()
	})
	_, err = io.WriteString(bodyWriter, acceptance.ArchiveMessageJSON[:1])
	must(t, "send the start of the body", err)
	return func() {
		_, err := io.WriteString(bodyWriter, acceptance.ArchiveMessageJSON[1:])
		must(t, "send the rest of the body", errors.Join(err, bodyWriter.Close()))
		requestWG.Wait()
	}
}

// An account's in-flight requests are counted across all three nodes. Once the total reaches the
// plan's concurrency limit, every node rejects further requests from the account.
func TestConcurrencyLimitSpansAllNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const maxConcurrent = 6
		c := appliancetest.StartCluster(t, 3,
			acceptance.WithSmallPlan(time.Minute,
				account.Plan{RequestsPerMinute: 6000, Burst: 6000, MaxConcurrent: maxConcurrent}))
		key := acceptance.EnsureAccountOnSmallPlan(t, c.Nodes[c.WaitForLeader()])
		c.WaitForAPIKey(key)
		var finishFuncs []func()
		for i := range maxConcurrent {
			node := c.Nodes[uint16(i%3+1)]
			finishFuncs = append(finishFuncs, startPartialRequest(t, node, key))
			appliancetest.Eventually(t, time.Minute, "the request is in flight", func() bool {
				_, text := requestWithAPIKey(t, node, key, "/v1/limits", "", "")
				return strings.Contains(text, fmt.Sprintf(`"in_flight":%d`, i/3+1))
			})
		}
		for node, n := range c.Nodes {
			if resp, text := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
				acceptance.ArchiveMessageJSON); resp.status != 429 || resp.Code != "too_many_concurrent" {
				t.Errorf("request over the limit on node %d: got %d %s, want 429 too_many_concurrent",
					node, resp.status, text)
			}
		}
		finishFuncs[0]()
		for node, n := range c.Nodes { // try one node at a time, because only one concurrency slot is free
			appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d can use the free slot", node), func() bool {
				resp, _ := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
					acceptance.ArchiveMessageJSON)
				return resp.status == 202
			})
		}
		for _, f := range finishFuncs[1:] {
			f()
		}
	})
}

// On a single node, a request over the plan's concurrency limit is rejected immediately. The only
// reason to wait would be to take over unused concurrency slots from other nodes, and there are no
// other nodes.
func TestConcurrencyLimitRejectsImmediately(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const concurrent = 3
		n := appliancetest.Start(t,
			acceptance.WithSmallPlan(time.Minute,
				account.Plan{RequestsPerMinute: 600, Burst: 600, MaxConcurrent: concurrent}))
		key := acceptance.EnsureAccountOnSmallPlan(t, n)
		var finishRequests []func()
		for range concurrent {
			finishRequests = append(finishRequests, startPartialRequest(t, n, key))
		}
		appliancetest.Eventually(t, time.Minute, "all requests are in flight", func() bool {
			_, text := requestWithAPIKey(t, n, key, "/v1/limits", "", "")
			return strings.Contains(text, fmt.Sprintf(`"in_flight":%d`, concurrent))
		})
		start := time.Now()
		resp, text := requestWithAPIKey(t, n, key, "/v1/messages", "application/json", acceptance.ArchiveMessageJSON)
		if resp.status != 429 || resp.Code != "too_many_concurrent" ||
			!slices.Equal(resp.ViolatedPolicies, []string{"concurrent"}) ||
			resp.header.Get("Retry-After") != "1" ||
			!strings.HasPrefix(resp.header.Get("RateLimit"), `"concurrent";r=0;`) {
			t.Errorf("request over the limit: got %d %s, %v", resp.status, text, resp.header)
		}
		if elapsed := time.Since(start); elapsed != 0 {
			t.Errorf("the rejection took %s, want no wait", elapsed)
		}
		for _, f := range finishRequests {
			f()
		}
		if resp, text := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
			acceptance.ArchiveMessageJSON); resp.status != 202 {
			t.Errorf("after the requests finished: got %d %s, want 202", resp.status, text)
		}
	})
}

// A plan can restrict an account to some of the enabled channels. The plan's daily quota resets
// according to the account's time zone. The account gets callbacks when it has used 80 % and 100 %
// of the quota.
func TestPlanRestrictsChannelsAndDailyQuota(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks, acceptance.WithSmallPlan(time.Hour,
			account.Plan{
				RequestsPerMinute: 100, Burst: 30, MaxConcurrent: 4, MessagesPerDay: 5,
				Channels: []string{"email", "webhook"},
			}))
		key, receiver := acceptance.EnsureAccountOnSmallPlan(t, n), appliancetest.NewWebhookReceiver(t)
		zone, callbackURL := "Pacific/Kiritimati", receiver.URL+"/callback" // Kiritimati is at UTC+14
		_, err := n.Admin.PatchAccount(t.Context(), "small",
			account.FieldChanges{TimeZone: &zone, CallbackURL: &callbackURL})
		must(t, "give the account a time zone", err)
		for body, want := range map[string]int{
			acceptance.ArchiveMessageJSON: 403, `{"channel":"webhook","to":"https://x.invalid/","body":"b"}`: 202,
		} {
			if resp, text := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
				body); resp.status != want || want == 403 && resp.Code != "forbidden" {
				t.Errorf("%s: got %d %s, want %d", body, resp.status, text, want)
			}
		}
		appliancetest.Eventually(t, time.Minute, "the cluster has the plans of the configuration file", func() bool {
			return acceptance.DriftedConfigKeys(t, n) == nil
		})
		checkDailyQuota(t, n, key, zone)
		appliancetest.Eventually(t, time.Minute, "the account is notified at 80 % and 100 % of its quota", func() bool {
			callbackBodies := strings.Join(receiver.AcceptedBodies("/callback"), "\n")
			return strings.Count(callbackBodies, `"quota.reached"`) == 2 &&
				strings.Contains(callbackBodies, `"percent":80`) && strings.Contains(callbackBodies, `"percent":100`)
		})
	})
}

// checkDailyQuota expects an account with a daily quota of five messages, one of which is already
// used. It sends four more messages, and then checks how the node reports the exhausted quota.
func checkDailyQuota(t *testing.T, n *appliancetest.Node, key, zoneName string) {
	t.Helper()
	zone, err := time.LoadLocation(zoneName)
	must(t, "load the time zone", err)
	var resp rateLimitResponse
	for i := range 5 {
		want := 202
		if i == 4 {
			want = 429
		}
		var text string
		if resp, text = requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
			`{"channel":"webhook","to":"https://x.invalid/","body":"b"}`); resp.status != want {
			t.Errorf("message %d: got %d %s, want %d", i+1, resp.status, text, want)
		}
	}
	now := time.Now().In(zone)
	// Expect the seconds until midnight, plus the one second that the limiter adds to Retry-After.
	secondsLeft := int(
		math.Ceil(time.Date(now.Year(), now.Month(), now.Day()+1, 0, 0, 0, 0, zone).Sub(now).Seconds())) + 1
	if resp.Code != "rate_limited" || !slices.Equal(resp.ViolatedPolicies, []string{"day"}) ||
		resp.RetryAfter != secondsLeft {
		t.Errorf("rejected with %+v, want the daily quota to reset in %d s", resp, secondsLeft)
	}
	if policy := resp.header.Get("RateLimit-Policy"); !strings.Contains(policy, `,"day";q=5;w=86400`) ||
		!strings.HasPrefix(resp.header.Get("RateLimit"), `"day";r=0;t=`) {
		t.Errorf("RateLimit-Policy: %s, RateLimit: %s", policy, resp.header.Get("RateLimit"))
	}
	if _, text := requestWithAPIKey(t, n, key, "/v1/limits", "", ""); !strings.Contains(text, `"per_day":5`) ||
		!strings.Contains(text, `"day":0`) {
		t.Errorf("GET /v1/limits: %s", text)
	}
	if v, err := n.Admin.Limits(t.Context(), "small"); err != nil || len(v.Quotas) != 1 || v.Quotas[0].Remaining != 0 ||
		v.Quotas[0].Limit != 5 {
		t.Errorf("limits in the admin API: got %+v, %v, want an exhausted quota of 5", v, err)
	}
}

func TestEachBatchLineCountsAgainstRateLimit(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t,
			acceptance.WithSmallPlan(time.Hour, account.Plan{RequestsPerMinute: 100, Burst: 30, MaxConcurrent: 4}))
		key := acceptance.EnsureAccountOnSmallPlan(t, n)
		_, text := requestWithAPIKey(t, n, key, "/v1/messages/batch", "application/x-ndjson",
			strings.Repeat(acceptance.ArchiveMessageJSON+"\n", 50))
		accepted, rateLimitedLines := 0, 0
		for lines := bufio.NewScanner(strings.NewReader(text)); lines.Scan(); {
			switch line := lines.Text(); {
			case strings.Contains(line, `"status":"accepted"`):
				accepted++
			case strings.Contains(line, `"code":"burst_limited"`) && strings.Contains(line, `"retry_after_seconds"`):
				rateLimitedLines++
			}
		}
		if accepted != 30 || rateLimitedLines != 20 {
			t.Errorf("%d accepted and %d limited, want 30 and 20:\n%s", accepted, rateLimitedLines, text)
		}
		appliancetest.Eventually(t, time.Minute, "the status lists the account and its usage among the top accounts",
			func() bool {
				status, err := n.Admin.Status(t.Context())
				must(t, "get the status", err)
				return slices.Contains(status.Limiter.TopAccounts,
					limiter.AccountTraffic{Account: "small", Plan: "small", MessagesInWindow: 30, Limit: 100})
			})
	})
}

// An account that spreads its messages over three nodes can use its plan's full rate limit, but no
// more. Nodes without quorum are tested in limits_without_quorum_test.go.
func TestRateLimitSpansAllNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const limit = 60
		c := appliancetest.StartCluster(t, 3,
			acceptance.WithSmallPlan(time.Hour,
				account.Plan{RequestsPerMinute: limit, Burst: limit, MaxConcurrent: 30}))
		key := acceptance.EnsureAccountOnSmallPlan(t, c.Nodes[c.WaitForLeader()])
		c.WaitForAPIKey(key)
		responses := appliancetest.NewAcceptanceLog()
		sendToAllNodes := func(repeatCount int) {
			var clients sync.WaitGroup
			for nodeID, n := range c.Nodes {
				target := n.Target()
				target.APIKey = key
				clients.Go(func() {
					for range repeatCount {
						responses.Submit(target, int(nodeID))
					}
				})
			}
			clients.Wait()
		}
		sendToAllNodes(limit)
		// Keep sending until the account has used all of its plan's rate limit. The last tokens do
		// not become available right away, for two reasons. A node whose request for a token lease
		// was denied waits a second before it asks again. The other nodes also take a second to
		// return their unused tokens.
		appliancetest.Eventually(t, time.Minute, "all of the plan is used", func() bool {
			sendToAllNodes(1)
			return responses.CountWithOutcome("202") >= limit
		})
		sendToAllNodes(limit / 4)
		if got := responses.CountWithOutcome("202"); got != limit {
			t.Errorf("%d accepted by all nodes, want %d: %s", got, limit, responses.Summary())
		}
	})
}
