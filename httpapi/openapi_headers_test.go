package httpapi

import (
	"context"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/getkin/kin-openapi/openapi3"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// transportHeaders are the response headers that openapi.yaml leaves out, because they address HTTP
// libraries, proxies and browsers rather than applications.
var transportHeaders = strings.Fields("Cache-Control Connection Content-Length Content-Type Date " +
	"Content-Security-Policy X-Accel-Buffering X-Content-Type-Options")

// providerHeaders lists the request headers that the real ProviderWebhookHandler reads.
var providerHeaders = map[string][]string{
	"POST /hooks/whatsapp": {headerHubSignature},
	"POST /hooks/email":    {headerAuthorization, "X-Amz-Sns-Message-Type"},
}

func TestRequestHeadersMatchOpenAPI(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
		for _, rt := range newFixture(t).routes() {
			name, s := routeName(rt), newRouteSample(t, rt)
			// A handler never sees a controlled header that its access rule does not declare.
			used := slices.Concat(accessRuleFor(name).Headers.Names(), providerHeaders[name])
			rec := s.send("X-Request-Id", "mine", headerTraceParent, trace)
			if rec.Header().Get("X-Request-Id") == "mine" {
				used = append(used, "X-Request-Id")
			}
			if records := s.wal.allRecords(); records[len(records)-1].TraceParent == trace {
				used = append(used, headerTraceParent)
			}
			var documented []string
			_, parameters := operationInOpenAPI(t, rt)
			for _, p := range parameters {
				if p.Value.In == openapi3.ParameterInHeader {
					documented = append(documented, http.CanonicalHeaderKey(p.Value.Name))
				}
			}
			slices.Sort(used)
			slices.Sort(documented)
			if !slices.Equal(used, documented) {
				t.Errorf("%s uses %v, but openapi.yaml has %v", name, used, documented)
			}
		}
	})
}

// Each header in a response is documented, and each documented header occurs. If several routes
// share an error response, each of its headers must occur for at least one of these routes.
func TestResponseHeadersMatchOpenAPI(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		routes, sent := newFixture(t).routes(), map[*openapi3.Response]http.Header{}
		for _, rt := range routes {
			op, _ := operationInOpenAPI(t, rt)
			for _, rec := range provokeResponses(t, rt) {
				response := op.Responses.Status(rec.Code)
				if response == nil {
					t.Errorf("%s: status %d is not in openapi.yaml", routeName(rt), rec.Code)
					continue
				}
				checkHeadersAreDocumented(t, routeName(rt), response.Value, rec)
				header := canonicalHeaders(rec)
				maps.Copy(header, sent[response.Value])
				sent[response.Value] = header
			}
		}
		for _, rt := range routes {
			op, _ := operationInOpenAPI(t, rt)
			for status, response := range op.Responses.Map() {
				for name := range response.Value.Headers {
					if sent[response.Value].Get(name) == "" {
						t.Errorf("%s: no %s response had %s", routeName(rt), status, name)
					}
				}
			}
		}
	})
}

// provokeResponses calls a route in each situation that affects the response headers.
func provokeResponses(t *testing.T, rt *route) (responses []*httptest.ResponseRecorder) {
	rule := accessRuleFor(routeName(rt))
	situations := map[string]func(s *routeSample){
		"normal": func(*routeSample) {},
		"stored": func(s *routeSample) {
			s.messages.waitUntilStored = func(context.Context, message.ID) (message.State, error) {
				return message.State{Status: message.Stored}, nil
			}
		},
		"unknown parameter": func(s *routeSample) { s.query = "unknown=1" },
		"malformed body":    func(s *routeSample) { s.body = "{" },
		"overloaded":        func(s *routeSample) { s.pressure = PressureCritical },
		"in flight":         func(s *routeSample) { s.cfg.Messages = inFlightMessages{s.cfg.Messages} },
		"rate limited": func(s *routeSample) {
			s.decision = limiter.Decision{Reason: limiter.ReasonRateLimit, RetryAfter: time.Second}
		},
		"unready": func(s *routeSample) {
			s.cfg.Health = fakeHealth{status: "unready"}
		},
	}
	if rule.Query.CallersOf("format") != 0 {
		situations["CSV"] = func(s *routeSample) { s.query = "format=csv" }
	}
	if rt.hasCSVBody {
		situations["typo"] = func(s *routeSample) { s.body = "email\nann@example.org\nbob@example" }
	}
	if rule.Headers.CallersOf(headerIdempotencyKey) != 0 {
		situations["concurrent retry"] = func(s *routeSample) {
			s.wal.appendErr = func(*message.Message) error {
				return message.ErrIdempotencyInProgress
			}
		}
	}
	for name, arrange := range situations {
		s := newRouteSample(t, rt)
		arrange(s)
		header := []string{headerIdempotencyKey, "key", headerPrefer, "wait=1, respond-async"}
		first, repeated := s.send(header...), s.send(header...)
		if name == "normal" && first.Code >= 400 {
			t.Errorf("%s: got %d %s; see sampleInputs", routeName(rt), first.Code, first.Body)
		}
		responses = append(responses, first, repeated)
	}
	return append(responses, newRouteSample(t, rt).send(headerAuthorization, ""))
}

func checkHeadersAreDocumented(
	t *testing.T, route string, response *openapi3.Response, rec *httptest.ResponseRecorder,
) {
	t.Helper()
	undocumented := canonicalHeaders(rec)
	for name, header := range response.Headers {
		value := undocumented.Get(name)
		if value != "" || header.Value.Required {
			if err := header.Value.Schema.Value.VisitJSON(value); err != nil || value == "" {
				t.Errorf("%s: the %d response has %s: %q", route, rec.Code, name, value)
			}
		}
		undocumented.Del(name)
	}
	for name := range undocumented {
		if !slices.Contains(transportHeaders, name) {
			t.Errorf("%s: %s in a %d response is not in openapi.yaml", route, name, rec.Code)
		}
	}
}
