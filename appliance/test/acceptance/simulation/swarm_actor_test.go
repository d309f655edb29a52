package simulation

import (
	"bytes"
	"context"
	"io"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/test/appliancetest"
	"forebay/httpapi/admin"
)

const (
	requestTimeout = 30 * time.Second
	// maxRetryAfter is the longest Retry-After that an actor waits for. A quota asks for hours.
	maxRetryAfter = 30 * time.Second
	// maxRetryTime is how long an actor repeats a request. It outlasts every fault.
	maxRetryTime = 5 * time.Minute
)

// actor performs one operation of a swarm, through random nodes.
type actor struct {
	*swarm
	account *swarmAccount // nil for an operator who acts on no account
	random  *rand.Rand
}

// newActor returns an actor with its own source of randomness, which is seeded from random.
func (s *swarm) newActor(account *swarmAccount, random *rand.Rand) *actor {
	return &actor{swarm: s, account: account, random: rand.New(rand.NewPCG(random.Uint64(), 0))}
}

func (a *actor) pickNode() uint16 { return pick(a.random, a.cluster.remainingNodes()) }

func mustMarshal(value any) []byte {
	text, err := json.Marshal(value)
	if err != nil {
		panic(err)
	}
	return text
}

// call makes one request to the public API, with the account's live key or the platform key. route
// is a method and a path. body is sent as JSON, unless it is nil or a []byte. headers alternates
// names and values, of which the empty ones are left out.
func (a *actor) call(route string, body any, headers ...string) apiResponse {
	ctx, cancel := context.WithTimeout(a.cluster.t.Context(), requestTimeout)
	defer cancel()

	content, isRaw := body.([]byte)
	if body != nil && !isRaw {
		content = mustMarshal(body)
	}
	method, path, _ := strings.Cut(route, " ")
	url := "http://" + apiAddress(a.pickNode()) + path
	req, _ := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(content))
	req.GetBody = nil // otherwise net/http may repeat the request, unknown to the history

	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("Authorization", "Bearer "+a.account.liveKey)
	if a.account.has(featurePlatformKey) {
		req.Header.Set("Authorization", "Bearer "+a.platformKey)
		req.Header.Set("Forebay-Account", a.account.name)
	}
	for i := 0; i < len(headers); i += 2 {
		req.Header.Del(headers[i])
		if headers[i+1] != "" {
			req.Header.Set(headers[i], headers[i+1])
		}
	}

	start := time.Now()
	response := apiResponse{route: route}
	if resp, err := a.client.Do(req); err == nil {
		defer resp.Body.Close()
		if response.body, err = io.ReadAll(resp.Body); err == nil {
			response.status, response.header = resp.StatusCode, resp.Header
		}
	}
	response.period = since(start)

	summary := apiResponse{period: response.period, route: route, status: response.status}
	if response.status >= 500 {
		summary.body = response.body
	}
	a.record(func(h *swarmHistory) { h.responses = append(h.responses, summary) })
	return response
}

// decode reports whether the request has succeeded, and then stores the body in result.
func (r apiResponse) decode(result any) bool {
	return r.succeeded() && json.Unmarshal(r.body, result) == nil
}

// retry repeats a request as "Handle responses" in sending.md advises. It returns the last
// response, with the period of all of them.
func (a *actor) retry(request func() apiResponse) apiResponse {
	for start := time.Now(); ; {
		response := request()
		response.start = start

		seconds, err := strconv.Atoi(response.header.Get("Retry-After"))
		delay := max(time.Second, time.Duration(seconds)*time.Second)
		mayChange := response.status == 0 || response.status >= 500 || (err == nil && delay <= maxRetryAfter)
		if !mayChange || time.Since(start) > maxRetryTime || !sleep(a.cluster.t.Context(), delay) {
			return response
		}
	}
}

// insist is like call, but repeats the request until its response is definite.
func (a *actor) insist(route string, body any, headers ...string) apiResponse {
	return a.retry(func() apiResponse { return a.call(route, body, headers...) })
}

// callAdmin makes one request to a node's admin API. result may be nil.
func (a *actor) callAdmin(node uint16, route string, body, result any) error {
	return a.cluster.callAdmin(a.cluster.t.Context(), node, func(ctx context.Context, c appliancetest.Admin) error {
		response, err := admin.Call[jsontext.Value](ctx, c.Client, route, body)
		if err != nil || result == nil {
			return err
		}
		return json.Unmarshal(response, result)
	})
}

// administer repeats a request to the admin API of random nodes until it succeeds.
func (a *actor) administer(route string, body, result any) error {
	for start := time.Now(); ; {
		err := a.callAdmin(a.pickNode(), route, body, result)
		if err == nil || time.Since(start) > maxRetryTime || !sleep(a.cluster.t.Context(), time.Second) {
			return err
		}
	}
}
