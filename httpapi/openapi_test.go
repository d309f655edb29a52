package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/httpapi/problem"
	"forebay/wal/message"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/getkin/kin-openapi/openapi3filter"
	"github.com/getkin/kin-openapi/routers"
	"github.com/google/go-cmp/cmp"
)

func document(t testing.TB) *openapi3.T {
	t.Helper()
	doc, err := loadDocument()
	if err != nil {
		t.Fatal(err)
	}
	return doc
}

// loadDocument parses the OpenAPI document once. Tests must not change it.
var loadDocument = sync.OnceValues(func() (*openapi3.T, error) {
	doc, err := openapi3.NewLoader().LoadFromData(openAPI)
	if err != nil {
		return nil, err
	}
	return doc, doc.Validate(context.Background())
})

func TestOpenAPIHasTheRoutes(t *testing.T) {
	doc := document(t)
	var documented, routed []string
	for path, item := range doc.Paths.Map() {
		for method := range item.Operations() {
			documented = append(documented, method+" "+path)
		}
	}
	for _, rt := range newWorld(t).routes() {
		routed = append(routed, rt.method+" "+openAPIPath(rt.path))
	}
	slices.Sort(documented)
	slices.Sort(routed)
	if diff := cmp.Diff(routed, documented); diff != "" {
		t.Errorf("routes (-) and document (+) differ:\n%s", diff)
	}
}

func TestOpenAPIHasTheCodes(t *testing.T) {
	for _, v := range document(t).Components.Schemas["Problem"].Value.Properties["code"].Value.Enum {
		if problem.HelpText(problem.Code(v.(string))) == "" {
			t.Errorf("%s has no page", v)
		}
	}
}

var statusRow = regexp.MustCompile("(?m)^\\| `([a-z]+)` \\|.*\\|(.*)\\|$")

// TestStatusesAreDescribed holds the table of statuses against the program's. Reports may leave out steps, so what counts is
// where a message may get to in the end.
func TestStatusesAreDescribed(t *testing.T) {
	status := document(t).Components.Schemas["Status"].Value
	next := map[message.Status][]message.Status{}
	for _, row := range statusRow.FindAllStringSubmatch(status.Description, -1) {
		from, ok := message.ParseStatus(row[1])
		if _, twice := next[from]; !ok || twice {
			t.Errorf("the table has %s twice, or there is no such status", row[1])
		}
		next[from] = nil
		for _, name := range regexp.MustCompile("`([a-z]+)`").FindAllStringSubmatch(row[2], -1) {
			to, _ := message.ParseStatus(name[1])
			next[from] = append(next[from], to)
		}
	}
	if len(next) != len(status.Enum) {
		t.Errorf("the table has %d statuses, want %d", len(next), len(status.Enum))
	}
	for from := range next {
		described := map[message.Status]bool{}
		for reached := slices.Clone(next[from]); len(reached) > 0; reached = reached[1:] {
			if !described[reached[0]] {
				described[reached[0]] = true
				reached = append(reached, next[reached[0]]...)
			}
		}
		for to := range next {
			back := from == message.Sent && (to == message.Queued || message.Queued.CanReach(to)) // given back by WhatsApp
			if got, want := described[to], from.CanReach(to) || back; got != want && from != to {
				t.Errorf("%v can become %v: the table says %v, want %v", from, to, got, want)
			}
		}
	}
}

// checkExchange holds a recorded exchange against the document. Requests that
// were refused need not be as it says; all answers must.
func checkExchange(t *testing.T, doc *openapi3.T, api *API, r *http.Request, body string, rec *httptest.ResponseRecorder) {
	t.Helper()
	find := newRouter(api.routes(), api.routeHandler)
	handle, params, _ := find.primary.Lookup(r.Method, r.URL.Path)
	if handle == nil {
		handle, params, _ = find.messageByID.Lookup(r.Method, r.URL.Path)
	}
	if handle == nil {
		return
	}
	path := r.URL.Path
	pathParams := map[string]string{}
	for _, p := range params {
		value := strings.TrimPrefix(p.Value, "/") // of a part that may contain slashes
		path = strings.Replace(path, "/"+value, "/{"+p.Key+"}", 1)
		pathParams[p.Key] = value
	}
	method := r.Method
	if method == http.MethodHead {
		return
	}
	item := doc.Paths.Find(path)
	if item == nil {
		t.Fatalf("no path %s in the document", path)
	}
	r.Body = io.NopCloser(strings.NewReader(body))
	in := &openapi3filter.RequestValidationInput{Request: r, PathParams: pathParams, QueryParams: r.URL.Query(),
		Route: &routers.Route{Spec: doc, Path: path, PathItem: item, Method: method, Operation: item.GetOperation(method)},
		Options: &openapi3filter.Options{IncludeResponseStatus: true, MultiError: true,
			AuthenticationFunc: openapi3filter.NoopAuthenticationFunc}}
	if rec.Code < 300 {
		if err := openapi3filter.ValidateRequest(context.Background(), in); err != nil {
			t.Errorf("request is not as documented: %v", err)
		}
	}
	answer := &openapi3filter.ResponseValidationInput{RequestValidationInput: in, Status: rec.Code,
		Header: received(rec), Options: in.Options}
	answer.SetBodyBytes(bytes.Clone(rec.Body.Bytes()))
	if err := openapi3filter.ValidateResponse(context.Background(), answer); err != nil {
		t.Errorf("answer is not as documented: %v", err)
	}
}

// received is an answer's head as clients see it, who do not care how names are written.
func received(rec *httptest.ResponseRecorder) http.Header {
	h := http.Header{}
	for name, values := range rec.Result().Header {
		h[http.CanonicalHeaderKey(name)] = values
	}
	return h
}

// TestEventsAreDescribed holds callbacks against the section webhooks.
func TestEventsAreDescribed(t *testing.T) {
	doc, at := document(t), time.Now()
	r := message.Record{ID: message.NewID(1, 2, 3, message.High, 4), Message: message.Message{Account: "acme",
		Channel: message.ChannelWhatsApp, To: "+4915112345678", ClientRef: "r", TTL: time.Hour, ResendOf: message.NewID(1, 2, 3, message.High, 5),
		Metadata: []message.MetadataPair{{Key: "k", Value: "v"}}},
		State: message.State{StoredAt: at, SentAt: at, FailedAt: at, ProviderID: "number wamid", HoldReason: "retry",
			Error:    &message.Failure{Code: "c", Category: "recipient", ChannelCode: "1", Message: "m"},
			Attempts: []message.Attempt{{Number: 1, At: at, Outcome: "temporary_failure", ChannelCode: "1", Response: "a"}}}}
	events := map[string][]StatusUpdate{
		"quota":    {NewStatusUpdate(UpdateQuotaReached, "acme", at, map[string]any{"period": "2026-11", "percent": 80})},
		"endpoint": {NewStatusUpdate(UpdateEndpointFailing, "acme", at, NewEndpointView(newGroup(t).ByID["ep_one"]))},
	}
	for s := message.Queued; s.Valid(); s++ {
		r.Status = s
		if s != message.Sending {
			events["message"] = append(events["message"], MessageStatusUpdate(&r, at))
		}
	}
	for name, list := range events {
		schema := doc.Webhooks[name].Post.RequestBody.Value.Content[mediaTypeJSON].Schema.Value
		for _, e := range list {
			var posted any
			if text, err := json.Marshal(e); err != nil || json.Unmarshal(text, &posted) != nil {
				t.Fatal(err)
			}
			if err := schema.VisitJSON(posted); err != nil {
				t.Errorf("%s is not as described: %v", e.Type, err)
			}
			if strings.Contains(fmt.Sprint(posted), "response") {
				t.Errorf("%s tells what a service answered", e.Type)
			}
		}
	}
}
