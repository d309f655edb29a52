//go:build system

package api

import (
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/google/go-cmp/cmp"
	"github.com/standard-webhooks/standard-webhooks/libraries/go"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/proxytest"
	"forebay/httpapi/client"
)

// TestClients installs each client as the manual describes, and runs the same scenarios with each
// against a real node.
func TestClients(t *testing.T) {
	t.Parallel()
	scenarios := map[string]func(*clientScenario){
		"lost-response":    (*clientScenario).checkLostResponseCausesNoDuplicate,
		"generated-keys":   (*clientScenario).checkGeneratedKeysAreUUIDv7,
		"retry-after":      (*clientScenario).checkRetryAfterIsHonored,
		"rejection":        (*clientScenario).checkRejectionIsNotRetried,
		"outage":           (*clientScenario).checkAttemptsAreLimited,
		"server-errors":    (*clientScenario).checkServerErrorsAreRetried,
		"wrong-server":     (*clientScenario).checkForeignResponseIsNoReceipt,
		"degraded-cluster": (*clientScenario).checkDegradedClusterIsReported,
		"batch-and-paging": (*clientScenario).checkPartlyRejectedBatchAndPaging,
		"throttled-batch":  (*clientScenario).checkBatchWaitsForRateLimit,
		"surge":            (*clientScenario).checkSurgeOutlastsAttempts,
		"exhausted-quota":  (*clientScenario).checkLongRetryAfterIsReported,
		"publish":          (*clientScenario).checkEventIsWrappedAndRepeatable,
		"endpoints":        (*clientScenario).checkEndpointLifecycle,
		"callbacks":        (*clientScenario).checkOnlyGenuineCallbackIsAccepted,
		"cancel":           (*clientScenario).checkCancel,
		"cancel-many":      (*clientScenario).checkCancelByReferenceFinishes,
		"cancel-in-flight": (*clientScenario).checkCancelMakesAttemptInFlightTheLast,
		"cancel-open":      (*clientScenario).checkOpenOutcomeIsReportedAndNotRetried,
		"cut-emoji":        (*clientScenario).checkTextMayEndInsideEmoji,
		"small-proxy":      (*clientScenario).checkBatchShrinksToProxyLimit,
		"suppressions":     (*clientScenario).checkSuppressions,
		"providers":        (*clientScenario).checkProviderSettings,
		"reply":            (*clientScenario).checkReplyKeepsEveryField,
		"nginx":            (*clientScenario).checkBatchPassesDefaultNginx,
		"uploaded-bytes":   (*clientScenario).checkThrottledBatchIsUploadedAboutOnce,
		"fields":           (*clientScenario).checkNoFieldIsDropped,
		"version":          (*clientScenario).checkVersionFollowsRelease,
		"manual":           (*clientScenario).checkManualExamples,
	}
	for _, language := range []string{"go", "typescript", "python"} {
		t.Run(language, func(t *testing.T) {
			t.Parallel()
			project := installClient(t, language)
			n := appliancetest.Start(t, appliancetest.WithWebhooks, withClientTestPlans,
				withClientTestProviders(t))
			request := cluster.CreateKeyRequest{IsPlatformKey: true}
			key, err := n.Admin.CreateKey(t.Context(), "", request)
			must(t, "create a platform key", err)
			nodeURL, err := url.Parse(n.URL)
			must(t, "parse the URL", err)
			scenarios := maps.Clone(scenarios)
			maps.Copy(scenarios, ecosystemScenarios[language])
			for name, check := range scenarios {
				t.Run(name, func(t *testing.T) {
					s := &clientScenario{t: t, project: project, node: n}
					s.forward = proxytest.NewReverseProxy(nodeURL).ServeHTTP
					proxy := httptest.NewServer(s)
					defer proxy.Close()
					s.settings = clientCall{
						URL: proxy.URL + "/", Key: key.Secret, Account: name, Plan: "development",
					}
					check(s)
				})
			}
		})
	}
}

func withClientTestPlans(c *config.Config) {
	slow, quota := c.RateLimiting.Plans["enterprise"], c.RateLimiting.Plans["enterprise"]
	slow.Name, slow.RequestsPerMinute, slow.Burst = "slow", 30, 1
	quota.Name, quota.MessagesPerMonth = "quota", 2
	steady := c.RateLimiting.Plans["enterprise"]
	steady.Name, steady.RequestsPerMinute, steady.Burst = "steady", 1500, 25
	c.RateLimiting.Enabled, c.RateLimiting.Plans["steady"] = true, steady
	c.RateLimiting.Plans["slow"], c.RateLimiting.Plans["quota"] = slow, quota
}

// withClientTestProviders captures email, and adds the plan "sms" with the provider "sms".
func withClientTestProviders(t *testing.T) appliancetest.Option {
	const text = "providers: {sms: {preset: twilio, per_second: 100, account_settings: [username, token, from]}}"
	loaded, _, err := appliancetest.NewConfigFile(t, text).Files().Load()
	must(t, "load the provider", err)
	return func(c *config.Config) {
		plan := c.RateLimiting.Plans["enterprise"]
		plan.Name, plan.Providers = "sms", []string{"sms"}
		c.RateLimiting.Plans["sms"], c.Providers, c.Channels.CaptureOnly = plan, loaded.Providers, true
	}
}

// clientScenario is one scenario's account, and the proxy between the client and the node.
type clientScenario struct {
	t        *testing.T
	project  *clientProject
	node     *appliancetest.Node
	settings clientCall
	forward  http.HandlerFunc // passes a request to the node

	mu       sync.Mutex
	faults   []http.HandlerFunc // handle the next requests in place of forward
	requests int                // the number of requests that the latest call has made
	uploaded int64              // the size of their bodies
}

func (s *clientScenario) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	handle := s.forward
	if len(s.faults) > 0 {
		handle, s.faults = s.faults[0], s.faults[1:]
	}
	s.requests++
	s.uploaded += r.ContentLength
	s.mu.Unlock()
	handle(w, r)
}

func (s *clientScenario) inject(faults ...http.HandlerFunc) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.faults = faults
}

// loseResponse lets the node handle the request, and then closes the client's connection.
func (s *clientScenario) loseResponse(_ http.ResponseWriter, r *http.Request) {
	s.forward(httptest.NewRecorder(), r)
	panic(http.ErrAbortHandler)
}

func fixedResponse(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		io.WriteString(w, body)
	}
}

// call calls a method of the client, and checks that all injected faults have occurred.
func (s *clientScenario) call(method string, options clientOptions, args ...any) clientResult {
	s.t.Helper()
	call := s.settings
	call.Method, call.Options, call.Args = method, options, args
	s.mu.Lock()
	s.requests, s.uploaded = 0, 0
	s.mu.Unlock()
	result := s.project.call(s.t, call)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.expect(fmt.Sprintf("unused faults after %+v", result.Error), len(s.faults), 0)
	return result
}

func mustCallClient[T any](s *clientScenario, method string, options clientOptions, args ...any) T {
	s.t.Helper()
	result := s.call(method, options, args...)
	s.expect("error of "+method, result.Error, clientFailure{})
	return convertJSON[T](s.t, result.Value)
}

func (s *clientScenario) expect(what string, got, want any) {
	s.t.Helper()
	if diff := cmp.Diff(want, got); diff != "" {
		s.t.Fatalf("%s (-want +got):\n%s", what, diff)
	}
}

// expectFailure checks a call's error. The error's message must contain text.
func (s *clientScenario) expectFailure(r clientResult, kind string, status int, text string) {
	s.t.Helper()
	if f := r.Error; f.Kind != kind || f.Status != status || !strings.Contains(f.Message, text) {
		s.t.Errorf("got %+v, want a %s error with status %d and %q", f, kind, status, text)
	}
}

// storedIDs lists the IDs of the account's messages, oldest first.
func (s *clientScenario) storedIDs(filter clientOptions) (ids []string) {
	appliancetest.WaitUntilDrained(s.t, s.node.Admin)
	for _, m := range mustCallClient[[]client.Message](s, "messages.list", filter) {
		ids = append(ids, m.ID)
	}
	slices.Reverse(ids)
	return ids
}

var clientTestMessage = map[string]string{
	"channel": "archive", "body": "two\nlines", "client_ref": "größe 1+1&2",
}

func clientTestBatch(size int) []any { return slices.Repeat([]any{clientTestMessage}, size) }

func (s *clientScenario) checkLostResponseCausesNoDuplicate() {
	send := func(options clientOptions) client.SendResult {
		return mustCallClient[client.SendResult](s, "send", options, clientTestMessage)
	}
	s.inject(s.loseResponse)
	first, second := send(nil), send(nil)
	s.expect("replayed", []bool{first.Replayed, second.Replayed}, []bool{true, false})
	ownKey := clientOptions{"idempotency_key": `"order" 7 `}
	third := send(ownKey)
	s.expect("ID of a repeated call", send(ownKey).ID, third.ID)
	s.expect("stored messages", s.storedIDs(nil), []string{first.ID, second.ID, third.ID})
	m := mustCallClient[client.Message](s, "messages.get", nil, first.ID)
	s.expect("client_ref", m.ClientRef, clientTestMessage["client_ref"])
}

func (s *clientScenario) checkGeneratedKeysAreUUIDv7() {
	requests := make(chan []byte, 2)
	record := func(w http.ResponseWriter, r *http.Request) {
		dump, _ := httputil.DumpRequest(r, true) // without a dump, no key is found below
		requests <- dump
		s.forward(w, r)
	}
	args := map[string]any{"send": clientTestMessage, "send_batch": clientTestBatch(1)}
	for method, arg := range args {
		start := time.Now()
		s.inject(record)
		mustCallClient[any](s, method, nil, arg)
		checkHasUUIDv7(s.t, string(<-requests), start, time.Now())
	}
}

func (s *clientScenario) checkRetryAfterIsHonored() {
	s.settings.Plan = "slow"
	earliestRetry := make(chan time.Time, 1)
	exhaustLimit := func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		r.Header.Del("Idempotency-Key")
		response := httptest.NewRecorder()
		for response.Code < 300 {
			response, r.Body = httptest.NewRecorder(), io.NopCloser(strings.NewReader(string(body)))
			s.forward(response, r)
		}
		seconds, _ := strconv.Atoi(response.Header().Get("Retry-After"))
		if response.Code != http.StatusTooManyRequests || seconds == 0 {
			s.t.Errorf("got %d %s, want 429 with Retry-After", response.Code, response.Body)
		}
		earliestRetry <- time.Now().Add(time.Duration(seconds) * time.Second)
		maps.Copy(w.Header(), response.Header())
		fixedResponse(response.Code, response.Body.String())(w, r)
	}
	s.inject(exhaustLimit, func(w http.ResponseWriter, r *http.Request) {
		if early := time.Until(<-earliestRetry); early > 0 {
			s.t.Errorf("the retry came %v too early", early)
		}
		s.forward(w, r)
	})
	mustCallClient[any](s, "send", nil, clientTestMessage)
}

func (s *clientScenario) checkRejectionIsNotRetried() {
	result := s.call("send", nil, map[string]string{"channel": "archive"})
	s.expectFailure(result, "request", 422, "body is required")
	s.expect("code", result.Error.Code, "invalid")
	s.expect("temporary", result.Error.Temporary, false)
	s.expect("requests", s.requests, 1)
	s.expectFailure(s.call("messages.get", nil, "../limits"), "request", 404, "not_found")

	s.settings.URL = s.node.URL
	oversized := map[string]string{"channel": "archive", "body": strings.Repeat("x", 20<<20)}
	s.expectFailure(s.call("send", nil, oversized), "request", 413, "too_large")

	s.settings.Key = "fb_live_one\nfb_live_two"
	result = s.call("send", nil, clientTestMessage)
	s.expectFailure(result, "usage", 0, "FOREBAY_KEY")
	s.expect("the error shows the key", strings.Contains(result.Error.Message, "fb_live"), false)
}

func (s *clientScenario) checkAttemptsAreLimited() {
	s.settings.MaxAttempts = 2
	cutOff := func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Length", "100")
		fixedResponse(http.StatusAccepted, `{"id":`)(w, r)
	}
	s.inject(fixedResponse(http.StatusBadGateway, "<html>"), cutOff)
	result := s.call("send", nil, clientTestMessage)
	s.expectFailure(result, "request", 0, "no response")
	s.expect("temporary", result.Error.Temporary, true)
}

// Cloudflare responds with 520 to 530 if it gets no usable response from a node.
func (s *clientScenario) checkServerErrorsAreRetried() {
	s.inject(fixedResponse(521, "<html>"))
	mustCallClient[any](s, "send", nil, clientTestMessage)
	s.inject(fixedResponse(http.StatusInsufficientStorage, `{"status":507,"code":"cluster_full"}`))
	s.expectFailure(s.call("send", nil, clientTestMessage), "request", 507, "cluster_full")

	s.settings.MaxAttempts = 1
	for status, want := range map[int]bool{499: false, 500: true, 501: false, 520: true, 530: true, 599: true} {
		s.inject(fixedResponse(status, "<html>"))
		result := s.call("send", nil, clientTestMessage)
		s.expect(fmt.Sprint(status, " is temporary"), result.Error.Temporary, want)
	}
}

func (s *clientScenario) checkForeignResponseIsNoReceipt() {
	for status, respond := range map[int]http.HandlerFunc{
		200: fixedResponse(200, "{}"),
		204: fixedResponse(204, ""),
		302: http.RedirectHandler("/v1/messages", http.StatusFound).ServeHTTP,
		403: fixedResponse(403, `{"code":"blocked"}`),
	} {
		const text = "not from Forebay"
		s.inject(respond)
		s.expectFailure(s.call("send", nil, clientTestMessage), "request", status, text)
		s.inject(respond)
		s.expectFailure(s.call("send_batch", nil, clientTestBatch(1)), "request", status, text)
	}
}

// The proxy supplies the header that openapi.yaml specifies for a degraded cluster.
func (s *clientScenario) checkDegradedClusterIsReported() {
	s.inject(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Forebay-Replicas", "1")
		s.forward(w, r)
	})
	result := mustCallClient[client.SendResult](s, "send", nil, clientTestMessage)
	s.expect("replicas", result.Replicas, 1)
}

func (s *clientScenario) checkPartlyRejectedBatchAndPaging() {
	s.expect("results of an empty batch",
		mustCallClient[any](s, "send_batch", nil, []any{}), []any{})
	mustCallClient[any](s, "send", nil, map[string]string{"channel": "archive", "body": "other"})
	batch, invalid := clientTestBatch(520), map[string]string{"channel": "archive"}
	batch[1], batch[510] = invalid, invalid
	s.inject(s.loseResponse)
	var accepted []string
	var rejected []int
	for _, result := range mustCallClient[[]client.BatchLine](s, "send_batch", nil, batch) {
		if result.Error != nil {
			rejected = append(rejected, result.Index)
		} else {
			accepted = append(accepted, result.ID)
		}
	}
	s.expect("rejected messages", rejected, []int{1, 510})
	s.expect("accepted messages", len(accepted), 518)
	filter := clientOptions{"client_ref": clientTestMessage["client_ref"], "limit": 100}
	s.expect("stored messages", s.storedIDs(filter), accepted)
	s.expect("pages", s.requests, 6)

	reason := map[string]string{"reason": "manual"}
	mustCallClient[any](s, "request", nil, "PUT", "/v1/suppressions/ann@example.org", reason)
	s.expect("suppressions", len(mustCallClient[[]any](s, "suppressions.list", nil)), 1)
}

func (s *clientScenario) checkBatchWaitsForRateLimit() {
	// The batch needs more requests than MaxAttempts, but each request makes progress.
	s.settings.Plan, s.settings.MaxAttempts = "slow", 2
	var ids []string
	results := mustCallClient[[]client.BatchLine](s, "send_batch", nil, clientTestBatch(3))
	for _, result := range results {
		ids = append(ids, result.ID)
	}
	s.expect("results", len(ids), 3)
	s.expect("stored messages", s.storedIDs(nil), ids)
}

// The plan admits fewer than 200 messages in the time that six attempts take.
func (s *clientScenario) checkSurgeOutlastsAttempts() {
	const count = 250
	s.settings.Plan = "steady"
	mustCallClient[any](s, "send", nil, clientTestMessage) // creates the account
	mustCallClient[any](s, "send_at_once", nil, clientTestBatch(count)...)
	s.t.Logf("%d messages took %d requests", count, s.requests)
	s.expect("stored messages", len(s.storedIDs(clientOptions{"limit": 100})), 1+count)
}

// largeTestBatch returns messages whose bodies have the given size, in half as many characters.
func largeTestBatch(count, size int) []any {
	message := map[string]string{"channel": "archive", "body": strings.Repeat("ü", size/2)}
	return slices.Repeat([]any{message}, count)
}

func (s *clientScenario) checkThrottledBatchIsUploadedAboutOnce() {
	const count, size = 150, 20_000
	s.settings.Plan = "steady"
	results := mustCallClient[[]client.BatchLine](s, "send_batch", nil, largeTestBatch(count, size))
	ratio := float64(s.uploaded) / (count * size)
	s.t.Logf("uploaded %.2f times the size of the batch, in %d requests", ratio, s.requests)
	s.expect("at most 1.5 times the size is uploaded", ratio <= 1.5, true)
	var ids []string
	for _, result := range results {
		ids = append(ids, result.ID)
	}
	s.expect("results", len(ids), count)
	s.expect("stored messages", s.storedIDs(clientOptions{"limit": 100}), ids)
}

func (s *clientScenario) checkBatchPassesDefaultNginx() {
	address := fmt.Sprintf("127.0.0.1:%d", freeport.Port(s.t))
	s.settings.URL = proxytest.StartNginx(s.t, address,
		fmt.Sprintf("server { listen %s; location / { proxy_pass %s; } }", address, s.node.URL))
	batch := largeTestBatch(30, 100_000)
	batch[15] = largeTestBatch(1, 1<<20)[0]
	results := mustCallClient[[]client.BatchLine](s, "send_batch", nil, batch)
	rejected := map[int]client.ProblemCode{}
	for _, result := range results {
		if result.Error != nil {
			rejected[result.Index] = result.Error.Code
		}
	}
	s.expect("rejected messages", rejected, map[int]client.ProblemCode{15: "too_large"})
	s.expect("stored messages", len(s.storedIDs(nil)), 29)
}

func scheduledTestMessage(clientRef string) any {
	return map[string]any{
		"channel": "email", "to": "ann@example.org", "subject": "Reminder", "body": "Tomorrow",
		"client_ref": clientRef, "send_at": time.Now().Add(time.Hour),
	}
}

func (s *clientScenario) checkCancel() {
	send := func(message any) string {
		return mustCallClient[client.SendResult](s, "send", nil, message).ID
	}
	cancel := func(ref string) client.Canceled {
		return mustCallClient[client.Canceled](s, "messages.cancel_by_reference", nil, ref)
	}
	first, second := send(scheduledTestMessage("a+b")), send(scheduledTestMessage("a b"))
	archived := send(clientTestMessage)
	appliancetest.WaitUntilDrained(s.t, s.node.Admin)

	s.inject(s.loseResponse)
	result := cancel("a b")
	s.expect("canceled", []any{result.Canceled, result.Data[0].ID}, []any{1, second})
	m := mustCallClient[client.Message](s, "messages.cancel", nil, first)
	s.expect("status", []any{m.Status, m.OutcomeOpen}, []any{client.StatusCanceled, false})
	s.expectFailure(s.call("messages.cancel", nil, archived), "request", 409, "not_cancelable")

	nothing := client.Canceled{Data: []client.Message{}}
	s.expect("result for an unknown reference", cancel("unknown"), nothing)
	s.expect("result when it is too late", cancel(clientTestMessage["client_ref"]), nothing)
	s.expectFailure(s.call("messages.cancel_by_reference", nil, ""), "request", 422, "client_ref")
	s.inject(fixedResponse(404, "<html>"))
	s.expectFailure(s.call("messages.cancel_by_reference", nil, "a"), "request", 404, "not from")
}

func (s *clientScenario) checkCancelByReferenceFinishes() {
	const count = 1020 // enough for has_more
	mustCallClient[any](s, "send_batch", nil, slices.Repeat([]any{scheduledTestMessage("a")}, count))
	appliancetest.WaitUntilDrained(s.t, s.node.Admin)
	result := mustCallClient[client.Canceled](s, "messages.cancel_by_reference", nil, "a")
	s.expect("canceled", []int{result.Canceled, len(result.Data)}, []int{count, count})
	counts := mustCallClient[client.MessageCounts](s, "messages.count_by_reference", nil, "a")
	s.expect("totals", []any{counts.Total, counts.Data[0].Status}, []any{count, client.StatusCanceled})

	// The proxy supplies the response that openapi.yaml specifies for an unreachable node.
	const page = `{"canceled":1,"maybe_sent":1,"has_more":false,"incomplete":%t,` +
		`"data":[{"id":"a","maybe_sent":true}]}`
	incomplete := fixedResponse(200, fmt.Sprintf(page, true))
	s.inject(incomplete, fixedResponse(200, fmt.Sprintf(page, false)))
	result = mustCallClient[client.Canceled](s, "messages.cancel_by_reference", nil, "a")
	s.expect("counts", []int{result.Canceled, result.MaybeSent}, []int{1, 1})
	s.settings.MaxAttempts = 2
	s.inject(incomplete, incomplete, incomplete)
	s.expectFailure(s.call("messages.cancel_by_reference", nil, "a"), "request", 0, "incomplete")
}

// A request beyond the injected responses would reach the node, which knows no such messages.
func (s *clientScenario) checkOpenOutcomeIsReportedAndNotRetried() {
	s.inject(fixedResponse(202, `{"id":"a"}`))
	m := mustCallClient[client.Message](s, "messages.cancel", nil, "a")
	s.expect("result", m, client.Message{ID: "a", OutcomeOpen: true})

	page := func(status int, id string, hasMore bool) http.HandlerFunc {
		const format = `{"canceled":1,"has_more":%t,"incomplete":true,"data":[{"id":%q}]}`
		return fixedResponse(status, fmt.Sprintf(format, hasMore, id))
	}
	expectOpen := func(what string, canceled int, responses ...http.HandlerFunc) {
		s.inject(responses...)
		result := mustCallClient[client.Canceled](s, "messages.cancel_by_reference", nil, "a")
		s.expect(what, []any{result.Canceled, result.OutcomeOpen}, []any{canceled, true})
	}
	expectOpen("store down", 0, fixedResponse(202, `{"canceled":0,"has_more":false,"incomplete":true,"data":[]}`))
	expectOpen("acknowledged late", 2, page(200, "a", false), page(202, "b", false))
	expectOpen("more to count", 2, page(202, "a", true), page(202, "b", false))
	expectOpen("no progress", 1, page(202, "a", true), page(202, "a", true))
}

func (s *clientScenario) checkCancelMakesAttemptInFlightTheLast() {
	arrived, mayFail := make(chan struct{}, 100), make(chan struct{})
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		arrived <- struct{}{}
		<-mayFail
		w.Header().Set("Retry-After", "600")
		w.WriteHeader(http.StatusServiceUnavailable)
	}))
	defer receiver.Close()
	failAttempt := sync.OnceFunc(func() { close(mayFail) })
	defer failAttempt()
	id := mustCallClient[client.SendResult](s, "send", nil,
		map[string]string{"channel": "webhook", "to": receiver.URL, "body": "x", "client_ref": "a"}).ID
	appliancetest.Eventually(s.t, time.Minute, "the attempt starts",
		func() bool { return len(arrived) > 0 })

	result := mustCallClient[client.Canceled](s, "messages.cancel_by_reference", nil, "a")
	s.expect("by reference", []any{result.Canceled, result.OutcomeOpen}, []any{0, true})
	m := mustCallClient[client.Message](s, "messages.cancel", nil, id)
	s.expect("by ID", []any{m.Status, m.OutcomeOpen}, []any{client.StatusSending, true})

	failAttempt()
	appliancetest.Eventually(s.t, time.Minute, "the message is canceled", func() bool {
		return mustCallClient[client.Message](s, "messages.get", nil, id).Status == client.StatusCanceled
	})
	s.expect("attempts", len(arrived), 1)
}

// The drivers' JSON cannot carry half an emoji, so each language has its own program.
func (s *clientScenario) checkTextMayEndInsideEmoji() {
	switch s.project.language {
	case "typescript":
		s.runInProject("node", "cut_emoji.mjs")
	case "python":
		s.runInProject("/usr/bin/python3", "cut_emoji.py")
	case "go":
		c, err := client.New(client.Config{URL: s.settings.URL, Key: s.settings.Key})
		must(s.t, "create the client", err)
		c = c.Account(s.settings.Account).WithPlan(s.settings.Plan)
		ctx, text := s.t.Context(), "Hi 😀"[:5]
		m := convertJSON[client.Submission](s.t, scheduledTestMessage(""))
		m.Body, m.ClientRef = text, text

		_, err = c.Send(ctx, m)
		must(s.t, "send", err)
		_, err = c.SendBatch(ctx, []client.Submission{m})
		must(s.t, "send a batch", err)
		_, err = c.CountByReference(ctx, text)
		must(s.t, "count", err)
		_, err = c.CancelByReference(ctx, text)
		must(s.t, "cancel", err)
	}
	s.expect("canceled messages", len(s.storedIDs(clientOptions{"status": "canceled"})), 2)
}

func (s *clientScenario) checkBatchShrinksToProxyLimit() {
	const limit = 100_000
	forward := s.forward
	s.forward = func(w http.ResponseWriter, r *http.Request) {
		if r.ContentLength > limit {
			io.Copy(io.Discard, r.Body)
			w.WriteHeader(http.StatusRequestEntityTooLarge)
			return
		}
		forward(w, r)
	}
	batch := largeTestBatch(100, 20_000)
	batch[50] = largeTestBatch(1, limit)[0]
	var rejected []int
	for _, result := range mustCallClient[[]client.BatchLine](s, "send_batch", nil, batch) {
		if result.Error != nil {
			rejected = append(rejected, result.Index)
		}
	}
	s.expect("at most 5 MB are uploaded", s.uploaded <= 5e6, true)
	s.expect("rejected messages", rejected, []int{50})
	s.expect("stored messages", len(s.storedIDs(nil)), 99)
}

func (s *clientScenario) checkSuppressions() {
	const number = "+4915112345678"
	call := func(method string, options clientOptions) (entries []string) {
		mustCallClient[any](s, "suppressions."+method, options, number)
		for _, e := range mustCallClient[[]client.Suppression](s, "suppressions.list", nil) {
			entries = append(entries, fmt.Sprintf("%s %s %s", e.Address, e.Scope, e.Reason))
		}
		slices.Sort(entries)
		return entries
	}
	all, sms := number+" all manual", number+" sms unsubscribe"
	s.expect("list", call("add", nil), []string{all})
	s.expect("list",
		call("add", clientOptions{"scope": "sms", "reason": "unsubscribe"}), []string{all, sms})
	s.expect("list", call("remove", clientOptions{"scope": "all"}), []string{sms})
	s.inject(s.loseResponse)
	s.expect("list", call("remove", nil), []string(nil))
}

func (s *clientScenario) checkProviderSettings() {
	s.settings.Plan = "sms"
	request := cluster.CreateKeyRequest{IsPlatformKey: true, AccountPrefix: "providers", Plan: "sms"}
	key, err := s.node.Admin.CreateKey(s.t.Context(), "", request)
	must(s.t, "create a platform key", err)
	s.settings.Key = key.Secret
	expectState := func(want client.ProviderState) {
		list := mustCallClient[[]client.Provider](s, "providers.list", nil)
		s.expect("list", []any{len(list), list[0].Name, list[0].State}, []any{1, "sms", want})
	}
	expectState(client.ProviderStateUnset)
	settings := map[string]string{"username": "AC1", "from": "+15017122661"}
	s.expectFailure(s.call("providers.set", nil, "sms", settings), "request", 422, "token")

	settings["token"] = "secret"
	s.inject(s.loseResponse)
	p := mustCallClient[client.Provider](s, "providers.set", nil, "sms", settings)
	s.expect("settings", []string{p.Username, p.From}, []string{"AC1", "+15017122661"})
	s.expect("provider", mustCallClient[client.Provider](s, "providers.get", nil, "sms"), p)
	expectState(client.ProviderStateHealthy)

	s.inject(s.loseResponse)
	mustCallClient[any](s, "providers.delete", nil, "sms")
	expectState(client.ProviderStateUnset)
}

func (s *clientScenario) checkVersionFollowsRelease() {
	release, agents := s.readRelease(), make(chan string, 1)
	s.inject(func(w http.ResponseWriter, r *http.Request) {
		agents <- r.UserAgent()
		s.forward(w, r)
	})
	mustCallClient[any](s, "send", nil, clientTestMessage)
	s.expect("User-Agent (run `make generate`)", <-agents, "forebay-"+s.project.language+"/"+release)
	if s.project.language == "typescript" {
		_, err := os.Stat(s.project.dir + "/forebay-" + release + ".tgz")
		must(s.t, "find the package's archive", err)
	}
}

func (s *clientScenario) checkLongRetryAfterIsReported() {
	s.settings.Plan = "quota"
	// Shortly before the quota resets, Retry-After would be short.
	now := time.Now().UTC()
	reset := time.Date(now.Year(), now.Month()+1, 1, 0, 0, 0, 0, time.UTC)
	if time.Until(reset) < 3*time.Minute {
		time.Sleep(time.Until(reset))
	}
	result := s.call("send_batch", nil, clientTestBatch(4))
	s.expectFailure(result, "request", 429, "rate_limited")
	s.expect("Retry-After exceeds two minutes", result.Error.RetryAfter > 120, true)
	s.expect("results before the error", len(convertJSON[[]any](s.t, result.Value)), 2)
}

// signedRequest is a request that the node has delivered.
type signedRequest struct {
	body   string
	header map[string]string
}

// startReceiver returns a receiver's URL, and a function that waits for its next request.
func (s *clientScenario) startReceiver() (url string, next func() signedRequest) {
	requests := make(chan signedRequest, 10)
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		header := map[string]string{}
		for name := range r.Header {
			header[name] = r.Header.Get(name)
		}
		requests <- signedRequest{string(body), header}
	}))
	s.t.Cleanup(server.Close)
	return server.URL, func() signedRequest {
		arrived := func() bool { return len(requests) > 0 }
		appliancetest.Eventually(s.t, time.Minute, "the receiver gets a request", arrived)
		return <-requests
	}
}

func (s *clientScenario) checkEventIsWrappedAndRepeatable() {
	url, next := s.startReceiver()
	mustCallClient[any](s, "endpoints.create", clientOptions{"url": url})
	event := []any{"invoice.paid", map[string]string{"name": "<Zoë>"}}
	options := clientOptions{"idempotency_key": "invoice-7"}
	s.expectFailure(s.call("publish", options, event...), "usage", 0, "needs a timestamp")

	options["timestamp"] = "2026-11-23T14:20:00+01:00"
	first := mustCallClient[client.SendResult](s, "publish", options, event...)
	s.expect("payload", next().body,
		`{"type":"invoice.paid","timestamp":"2026-11-23T13:20:00.000Z","data":{"name":"<Zoë>"}}`)
	repeated := mustCallClient[client.SendResult](s, "publish", options, event...)
	s.expect("ID of a repeated call", repeated.ID, first.ID)
	options["timestamp"] = "2026-11-23T14:20:01+01:00"
	s.expectFailure(s.call("publish", options, event...), "request", 422, "timestamp")

	start := time.Now().Truncate(time.Millisecond)
	s.inject(s.loseResponse)
	mustCallClient[any](s, "publish", nil, event...)
	at := convertJSON[client.Event](s.t, jsontext.Value(next().body)).Timestamp
	s.expect("the default timestamp is now", !at.Before(start) && at.Before(time.Now()), true)
}

func (s *clientScenario) checkEndpointLifecycle() {
	url, next := s.startReceiver()
	s.inject(s.loseResponse)
	e := mustCallClient[client.Endpoint](s, "endpoints.create",
		clientOptions{"url": url, "description": "CRM", "types": []string{}})
	s.expect("types", e.Types, []string{})
	s.expect("list",
		mustCallClient[[]client.Endpoint](s, "endpoints.list", nil), []client.Endpoint{e})
	call := func(method string, options clientOptions) client.Endpoint {
		return mustCallClient[client.Endpoint](s, "endpoints."+method, options, e.ID)
	}
	call("update", clientOptions{"description": "", "types": []string{"a.*"}})
	e = call("get", nil)
	s.expect("updated fields",
		[]any{e.URL, e.Description, e.Types}, []any{url, "", []string{"a.*"}})
	s.expect("state", call("disable", nil).State, client.EndpointStateDisabled)
	s.expect("disabled_at", call("enable", nil).DisabledAt, time.Time{})

	original := mustCallClient[client.EndpointSecret](s, "endpoints.secret", nil, e.ID)
	s.inject(s.loseResponse)
	rotated := mustCallClient[client.EndpointSecret](s, "endpoints.rotate_secret", nil, e.ID)
	s.expect("previous secret", rotated.Previous, original.Secret)

	test := mustCallClient[client.EndpointTest](s, "endpoints.test",
		clientOptions{"type": "a.b"}, e.ID)
	s.expect("outcome", test.Outcome, "sent")
	s.expect("event type", next().header["Forebay-Event-Type"], "a.b")

	link := mustCallClient[client.PortalLink](s, "portal_link", clientOptions{"ttl_seconds": 60})
	s.expect("the link leads to the portal", strings.Contains(link.URL, "/portal/"), true)
	s.expect("ttl_seconds applies", time.Until(link.ExpiresAt) <= time.Minute, true)

	s.inject(s.loseResponse)
	call("delete", nil)
	s.expectFailure(s.call("endpoints.get", nil, e.ID), "request", 404, "not_found")
}

// receiveCallback returns a callback from the node, and gives the client the matching secret.
func (s *clientScenario) receiveCallback() signedRequest {
	url, next := s.startReceiver()
	s.node.MustSubmit(map[string]any{
		"channel": "archive", "body": "x", "client_ref": "größe", "callback_url": url,
	})
	secret, err := s.node.Admin.WebhookSecret(s.t.Context(), "acme")
	must(s.t, "get the secret", err)
	s.settings.Secret = secret.Secret
	return next()
}

func (s *clientScenario) checkOnlyGenuineCallbackIsAccepted() {
	genuine := s.receiveCallback()
	withHeader := func(name, value string) signedRequest {
		header := maps.Clone(genuine.header)
		header[name] = value
		return signedRequest{genuine.body, header}
	}
	signedWith := func(secret string, offset time.Duration) signedRequest {
		var err error
		signer := new(standardwebhooks.Webhook) // has the empty secret, which NewWebhook rejects
		if secret != "" {
			signer, err = standardwebhooks.NewWebhook(secret)
			must(s.t, "parse the secret", err)
		}
		at := time.Now().Add(offset)
		r := withHeader("Webhook-Timestamp", fmt.Sprint(at.Unix()))
		r.header["Webhook-Signature"], err = signer.Sign(r.header["Webhook-Id"], at, []byte(r.body))
		must(s.t, "sign", err)
		return r
	}
	rotating := withHeader("Webhook-Signature", "v1,b2xk "+genuine.header["Webhook-Signature"])
	for _, r := range []signedRequest{genuine, rotating, signedWith(s.settings.Secret, 0)} {
		e := mustCallClient[client.MessageEvent](s, "verify_callback", nil, r.body, r.header)
		s.expect("event", []string{string(e.Type), e.Account, e.Data.ClientRef},
			[]string{"message.stored", "acme", "größe"})
	}
	for name, r := range map[string]signedRequest{
		"changed body":        {genuine.body + " ", genuine.header},
		"no headers":          {genuine.body, map[string]string{}},
		"changed ID":          withHeader("Webhook-Id", "other"),
		"empty signature":     withHeader("Webhook-Signature", ""),
		"malformed signature": withHeader("Webhook-Signature", "v1 v1, v1,ü"),
		"malformed time":      withHeader("Webhook-Timestamp", "²"),
		"huge time":           withHeader("Webhook-Timestamp", strings.Repeat("9", 5000)),
		"other secret":        signedWith("whsec_"+strings.Repeat("abcd", 8), 0),
		"replayed":            signedWith(s.settings.Secret, -6*time.Minute),
		"postdated":           signedWith(s.settings.Secret, time.Hour),
	} {
		s.expect(name, s.call("verify_callback", nil, r.body, r.header).Error.Kind, "signature")
	}
	s.settings.Secret = ""
	r := signedWith("", 0)
	s.expectFailure(s.call("verify_callback", nil, r.body, r.header), "usage", 0, "FOREBAY_SECRET")
}

func (s *clientScenario) checkReplyKeepsEveryField() {
	s.settings.Secret = "whsec_c2VjcmV0"
	reply := fillSchema(s.loadOpenAPI().Components.Schemas["ReplyEvent"], false)
	body, now := convertJSON[jsontext.Value](s.t, reply), time.Now()
	signer, err := standardwebhooks.NewWebhook(s.settings.Secret)
	must(s.t, "parse the secret", err)
	signature, err := signer.Sign("a", now, body)
	must(s.t, "sign", err)
	header := map[string]string{
		"Webhook-Id": "a", "Webhook-Timestamp": fmt.Sprint(now.Unix()), "Webhook-Signature": signature,
	}
	s.expect("reply", mustCallClient[any](s, "verify_callback", nil, string(body), header), reply)
}

func (s *clientScenario) checkManualExamples() {
	t, p := s.t, s.project
	callback := s.receiveCallback()
	env := []string{"FOREBAY_URL=" + s.node.URL, "FOREBAY_KEY=" + s.settings.Key,
		"FOREBAY_SECRET=" + s.settings.Secret}
	sender := p.buildExample(t, "sender", p.examples[0])
	sender.Env = append(sender.Env, env...)
	out, err := sender.Output()
	if err != nil || !strings.HasPrefix(string(out), "accepted "+s.node.URL+"/portal/") {
		t.Errorf("the sending example printed %q; error: %v", out, err)
	}

	port := strconv.Itoa(freeport.Port(t))
	receiver := p.buildExample(t, "receiver", strings.Replace(p.examples[1], "3000", port, 1))
	receiver.Env = append(receiver.Env, env...)
	must(t, "start the receiver", receiver.Start())
	t.Cleanup(func() { receiver.Wait() })
	post := func(body string) (status int) {
		request, err := http.NewRequest("POST", "http://127.0.0.1:"+port, strings.NewReader(body))
		must(t, "create the request", err)
		for name, value := range callback.header {
			request.Header.Set(name, value)
		}
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return 0
		}
		response.Body.Close()
		return response.StatusCode
	}
	appliancetest.Eventually(t, time.Minute, "the receiver listens",
		func() bool { return post("{}") > 0 })
	s.expect("status for a forged callback", post("{}"), http.StatusUnauthorized)
	s.expect("status class for a genuine callback", post(callback.body)/100, 2)
}
