package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv/openapitest"
	"forebay/httpapi/problem"
	"forebay/wal/message"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/getkin/kin-openapi/openapi3filter"
	"github.com/getkin/kin-openapi/routers"
	"github.com/google/go-cmp/cmp"
)

func openAPIDoc(t testing.TB) *openapi3.T {
	t.Helper()
	doc, err := loadOpenAPIDoc()
	if err != nil {
		t.Fatal(err)
	}
	return doc
}

// loadOpenAPIDoc parses and validates openapi.yaml once. Tests must not modify the result.
var loadOpenAPIDoc = sync.OnceValues(func() (*openapi3.T, error) {
	doc, err := openapitest.LoadStrict(openAPIDocument)
	if err != nil {
		return nil, err
	}
	return doc, doc.Validate(context.Background())
})

func TestOpenAPIMatchesRoutes(t *testing.T) {
	doc := openAPIDoc(t)
	var documentedRoutes, registeredRoutes []string
	for path, item := range doc.Paths.Map() {
		for method := range item.Operations() {
			documentedRoutes = append(documentedRoutes, method+" "+path)
		}
	}
	for _, rt := range newFixture(t).routes() {
		registeredRoutes = append(registeredRoutes, rt.method+" "+openAPIPath(rt.path))
	}
	slices.Sort(documentedRoutes)
	slices.Sort(registeredRoutes)
	if diff := cmp.Diff(registeredRoutes, documentedRoutes); diff != "" {
		t.Errorf("routes (-) and openapi.yaml (+) differ:\n%s", diff)
	}
}

// A validator that was made from the published description must accept the fields that later
// releases add.
func TestOpenAPIAllowsNewFieldsInResponsesAndCallbacks(t *testing.T) {
	published, err := openapi3.NewLoader().LoadFromData(openAPIDocument)
	if err != nil {
		t.Fatal(err)
	}
	for _, object := range openapitest.ReceivedObjects(published) {
		if allowed := object.AdditionalProperties.Has; allowed != nil && !*allowed {
			t.Errorf("the schema with the fields %v forbids others", slices.Sorted(maps.Keys(object.Properties)))
		}
	}
}

// The other tests notice an undescribed field only if their copy of the description forbids it.
func TestOpenAPIForbidsUnknownFieldsInTests(t *testing.T) {
	for name, schema := range openAPIDoc(t).Components.Schemas {
		if len(schema.Value.Properties) > 0 && schema.Value.AdditionalProperties.Has == nil {
			t.Errorf("%s allows unknown fields without saying so", name)
		}
	}
}

func TestOpenAPIProblemCodesHaveHelpPages(t *testing.T) {
	for _, v := range openAPIDoc(t).Components.Schemas["Problem"].Value.Properties["code"].Value.Enum {
		if problem.HelpText(problem.Code(v.(string))) == "" {
			t.Errorf("%s has no help page", v)
		}
	}
}

var statusRowPattern = regexp.MustCompile("(?m)^\\| `([a-z]+)` \\|.*\\|(.*)\\|$")

// The status transition table in openapi.yaml agrees with message.Status.CanEventuallyBecome.
// Delivery reports may skip statuses, so the test compares reachability rather than single
// transitions.
func TestOpenAPIMatchesStatusTransitions(t *testing.T) {
	status := openAPIDoc(t).Components.Schemas["Status"].Value
	nextStatuses := map[message.Status][]message.Status{}
	for _, row := range statusRowPattern.FindAllStringSubmatch(status.Description, -1) {
		from, ok := message.ParseStatus(row[1])
		if _, isDuplicate := nextStatuses[from]; !ok || isDuplicate {
			t.Errorf("status %s is unknown or occurs twice in the table", row[1])
		}
		nextStatuses[from] = nil
		for _, name := range regexp.MustCompile("`([a-z]+)`").FindAllStringSubmatch(row[2], -1) {
			to, _ := message.ParseStatus(name[1])
			nextStatuses[from] = append(nextStatuses[from], to)
		}
	}
	if len(nextStatuses) != len(status.Enum) {
		t.Errorf("the table has %d statuses, want %d", len(nextStatuses), len(status.Enum))
	}
	for from := range nextStatuses {
		documentedReachable := map[message.Status]bool{}
		for statusesToVisit := slices.Clone(nextStatuses[from]); len(
			statusesToVisit) > 0; statusesToVisit = statusesToVisit[1:] {
			if !documentedReachable[statusesToVisit[0]] {
				documentedReachable[statusesToVisit[0]] = true
				statusesToVisit = append(statusesToVisit, nextStatuses[statusesToVisit[0]]...)
			}
		}
		for to := range nextStatuses {
			// The table in openapi.yaml has one transition that CanEventuallyBecome lacks: a sent
			// message is queued again if WhatsApp reports a temporary failure.
			returnedToQueue := from == message.Sent && (to == message.Queued || message.Queued.CanEventuallyBecome(to))
			if got, want := documentedReachable[to], from.CanEventuallyBecome(to) ||
				returnedToQueue; got != want && from != to {
				t.Errorf("%v can reach %v: the table says %v, want %v", from, to, got, want)
			}
		}
	}
}

// checkMatchesOpenAPI validates a recorded request and its response against openapi.yaml. The
// response is always validated. The request is validated only if it succeeded.
func checkMatchesOpenAPI(
	t *testing.T, doc *openapi3.T, api *API, r *http.Request, body string, rec *httptest.ResponseRecorder,
) {
	t.Helper()
	mux := newRouter(api.routes(), api.routeHandler)
	handle, params, _ := mux.primary.Lookup(r.Method, r.URL.Path)
	if handle == nil {
		handle, params, _ = mux.messageIDRouter.Lookup(r.Method, r.URL.Path)
	}
	if handle == nil {
		return
	}
	path := r.URL.Path
	pathParams := map[string]string{}
	for _, p := range params {
		value := strings.TrimPrefix(p.Value, "/") // catch-all parameters start with a slash
		path = strings.Replace(path, "/"+value, "/{"+p.Key+"}", 1)
		pathParams[p.Key] = value
	}
	method := r.Method
	if method == http.MethodHead {
		return
	}
	item := doc.Paths.Find(path)
	if item == nil {
		t.Fatalf("path %s is not in openapi.yaml", path)
	}
	r.Body = io.NopCloser(strings.NewReader(body))
	if body == "" { // the body is omitted, but with a type the validator would try to decode it
		r.Header.Del("Content-Type")
	}
	requestInput := &openapi3filter.RequestValidationInput{Request: r, PathParams: pathParams,
		QueryParams: r.URL.Query(),
		Route: &routers.Route{
			Spec: doc, Path: path, PathItem: item, Method: method, Operation: item.GetOperation(method),
		},
		Options: &openapi3filter.Options{IncludeResponseStatus: true, MultiError: true,
			AuthenticationFunc: openapi3filter.NoopAuthenticationFunc}}
	if rec.Code < 300 {
		if err := openapi3filter.ValidateRequest(context.Background(), requestInput); err != nil {
			t.Errorf("request does not match openapi.yaml: %v", err)
		}
	}
	if response := item.GetOperation(method).Responses.Status(rec.Code); response != nil {
		checkHeadersAreDocumented(t, method+" "+path, response.Value, rec)
	}
	responseInput := &openapi3filter.ResponseValidationInput{RequestValidationInput: requestInput, Status: rec.Code,
		Header: canonicalHeaders(rec), Options: requestInput.Options}
	responseInput.SetBodyBytes(bytes.Clone(rec.Body.Bytes()))
	if err := openapi3filter.ValidateResponse(context.Background(), responseInput); err != nil {
		t.Errorf("response does not match openapi.yaml: %v", err)
	}
}

// canonicalHeaders returns the response headers with canonical names, because clients treat header
// names as case-insensitive.
func canonicalHeaders(rec *httptest.ResponseRecorder) http.Header {
	h := http.Header{}
	for name, values := range rec.Result().Header {
		h[http.CanonicalHeaderKey(name)] = values
	}
	return h
}

// The status updates that Forebay posts as callbacks conform to the webhooks section of
// openapi.yaml.
func TestStatusUpdatesMatchOpenAPI(t *testing.T) {
	doc, at := openAPIDoc(t), time.Now()
	r := message.Record{ID: message.NewID(1, 2, 3, message.High, 4), Message: message.Message{Account: "acme",
		Channel: message.ChannelWhatsApp, To: "+4915112345678", ClientRef: "r", TTL: time.Hour,
		ResendOf: message.NewID(1, 2, 3, message.High, 5),
		Metadata: []message.MetadataPair{{Key: "k", Value: "v"}}},
		State: message.State{StoredAt: at, SentAt: at, FailedAt: at, ProviderID: "number wamid", HoldReason: "retry",
			Error: &message.Failure{Code: "c", Category: "recipient", ChannelCode: "1", Message: "m"},
			Attempts: []message.Attempt{
				{Number: 1, At: at, Outcome: "temporary_failure", ChannelCode: "1", Response: "a"},
			}}}
	updates := map[string][]StatusUpdate{
		"quota": {NewStatusUpdate(UpdateTypeQuotaReached, "acme", at,
			map[string]any{"period": "2026-11", "percent": 80})},
		"endpoint": {NewStatusUpdate(UpdateTypeEndpointFailing, "acme", at,
			NewEndpointView(newFakeEndpoints(t).ByID.Get("ep_one")))},
	}
	for s := message.Queued; s.Valid(); s++ {
		r.Status = s
		if s != message.Sending {
			updates["message"] = append(updates["message"], NewMessageStatusUpdate(&r, at))
		}
	}
	for name, webhookUpdates := range updates {
		schema := doc.Webhooks[name].Post.RequestBody.Value.Content[mediaTypeJSON].Schema.Value
		for _, update := range webhookUpdates {
			var postedJSON any
			if text, err := json.Marshal(update); err != nil || json.Unmarshal(text, &postedJSON) != nil {
				t.Fatal(err)
			}
			if err := schema.VisitJSON(postedJSON); err != nil {
				t.Errorf("%s does not match openapi.yaml: %v", update.Type, err)
			}
			if strings.Contains(fmt.Sprint(postedJSON), "response") {
				t.Errorf("%s leaks a provider's response", update.Type)
			}
		}
	}
}
