package httpapi

import (
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/google/go-cmp/cmp"

	"forebay/httpapi/access"
	"forebay/httpapi/payload"
)

// The access rules declare exactly the routes, body fields, query parameters and headers that
// openapi.yaml documents.
func TestAccessRulesMatchOpenAPI(t *testing.T) {
	doc, unvisitedRules := openAPIDoc(t), AccessRules()
	for path, item := range doc.Paths.Map() {
		for method, operation := range item.Operations() {
			name := method + " " + path
			rule := unvisitedRules[name]
			delete(unvisitedRules, name)
			if rule.Callers == 0 || (rule.Callers != access.Anonymous) != requiresAPIKey(doc, operation) {
				t.Errorf("%s has no access rule, or the rule and openapi.yaml disagree on whether a key is needed",
					name)
			}
			if rule.Callers == access.Anonymous {
				continue
			}
			documented := map[string][]string{"body": nil, "query": nil, "header": {headerAccount, headerPlan}}
			for _, p := range slices.Concat(item.Parameters, operation.Parameters) {
				header := http.CanonicalHeaderKey(p.Value.Name)
				if p.Value.In == openapi3.ParameterInQuery {
					documented["query"] = append(documented["query"], p.Value.Name)
				} else if slices.Contains(access.ControlledHeaders, header) {
					documented["header"] = append(documented["header"], header)
				}
			}
			switch body := operation.RequestBody; {
			case name == "POST /v1/messages", name == "POST /v1/messages/batch":
				documented["body"] = payload.FieldNames()
			case body != nil && body.Value.Content[mediaTypeJSON] != nil:
				documented["body"] = slices.Collect(
					maps.Keys(body.Value.Content[mediaTypeJSON].Schema.Value.Properties))
			}
			for kind, names := range documented {
				documented[kind] = slices.Compact(slices.Sorted(slices.Values(names)))
			}
			declared := map[string][]string{
				"body": rule.Body.Names(), "query": rule.Query.Names(), "header": rule.Headers.Names(),
			}
			if diff := cmp.Diff(documented, declared); diff != "" {
				t.Errorf("%s: documented (-) and declared (+) inputs differ:\n%s", name, diff)
			}
		}
	}
	for name := range unvisitedRules {
		t.Errorf("%s has an access rule, but is not a route", name)
	}
}

func TestRouteWithoutAccessRuleAdmitsNobody(t *testing.T) {
	f := newFixture(t)
	mux := newRouter([]*route{{method: http.MethodGet, path: "/v1/new", handle: staticHandler("text/plain", nil)}},
		f.routeHandler)
	for key, want := range map[string]int{"": 401, validAPIKey: 403, testModeAPIKey: 403, portalKey: 403} {
		rec := httptest.NewRecorder()
		mux.ServeHTTP(rec, newRequest(http.MethodGet, "/v1/new", "", "Authorization", "Bearer "+key))
		if rec.Code != want {
			t.Errorf("key %q: got %d, want %d", key, rec.Code, want)
		}
	}
}

// The decoder knows every field of a message. The access rule must still be able to keep a field
// from some callers, or from all of them, however the request spells the field's name.
func TestAccessRuleAppliesToMessageFields(t *testing.T) {
	const name = "POST /v1/messages"
	original := accessRules[name]
	t.Cleanup(func() { accessRules[name] = original }) // parallel tests start only after this test
	accessRules[name] = access.Rule{Callers: sendKeys,
		Body: access.Inputs{"channel body": sendKeys, "client_ref": liveSendKeys}}
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		for _, c := range []struct {
			key, field string
			want       int
		}{
			{validAPIKey, "client_ref", 202},
			{testModeAPIKey, "client_ref", 403},
			{testModeAPIKey, `\u0063lient_ref`, 403},
			{validAPIKey, "to", 400},
		} {
			body := "\ufeff" + `{"channel":"archive","body":"b","` + c.field + `":"x"}`
			if rec := f.do("POST", "/v1/messages", body, "Authorization", "Bearer "+c.key); rec.Code != c.want {
				t.Errorf("%+v: got %d %s", c, rec.Code, rec.Body)
			}
		}
	})
}

// A handler never sees a header that its route does not declare.
func TestUndeclaredHeaderIsRemoved(t *testing.T) {
	r := newRequest(http.MethodPost, "/", "", headerIdempotencyKey, "k", headerPrefer, "wait=1")
	rule := access.Rule{Callers: liveKeys, Headers: access.Inputs{headerPrefer: liveKeys}}
	if p := rule.CheckRequest(access.LiveKey, r); p != nil || r.Header[headerIdempotencyKey] != nil ||
		r.Header[headerPrefer] == nil {
		t.Errorf("got %v and the headers %v", p, r.Header)
	}
}

// The access check runs for every submission, and must neither allocate nor parse the body.
func TestAccessCheckOfSubmissionDoesNotAllocate(t *testing.T) {
	f := newFixture(t)
	routes := f.routes()
	newRouter(routes, f.routeHandler) // sets the access rules of the routes
	req := &apiRequest{route: routes[0], r: newRequest(http.MethodPost, "/v1/messages", "",
		"Authorization", "Bearer "+validAPIKey, headerIdempotencyKey, "k", headerPrefer, "wait=1")}
	if req.route.path != "/v1/messages" || req.route.mayWriteWholeMessage != sendKeys {
		t.Errorf("%s scans the bodies of some callers for forbidden fields", req.route.path)
	}
	authentication := testing.AllocsPerRun(100, func() { f.admission.authenticate(req.r) })
	total := testing.AllocsPerRun(100, func() {
		if p := f.limits.Load().checkCredentialIsEncrypted(req); p != nil {
			t.Error(p)
		}
		if _, err := f.admission.authenticateAndCheckAccess(req); err != nil {
			t.Error(err)
		}
	})
	if total != authentication {
		t.Errorf("got %v allocations, want only the %v of authentication", total, authentication)
	}
}
