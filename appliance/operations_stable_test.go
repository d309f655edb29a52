package appliance_test

import (
	"cmp"
	"fmt"
	"net/http/httptest"
	"net/url"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
)

// stableExtension marks an operation in shapes.yaml as stable, or a field of one as not stable.
const stableExtension = "x-stable"

// stableOperations returns the descriptions of the stable operations by route, from the OpenAPI
// document that the node serves.
func (h *adminHarness) stableOperations(t *testing.T) map[string]*openapi3.Operation {
	text := adminRequest(h.SocketHandler(), "GET /openapi.yaml", "").Body.Bytes()
	doc, err := openapi3.NewLoader().LoadFromData(text)
	must(t, "read the document", err)

	stable := map[string]*openapi3.Operation{}
	for _, op := range operationsCallableByOperators() {
		method, path, _ := strings.Cut(routeParameterPattern.ReplaceAllString(op.Route, "{$1}"), " ")
		if spec := doc.Paths.Find(path).GetOperation(method); spec.Extensions[stableExtension] == true {
			stable[op.Route] = spec
		}
	}
	return stable
}

// findRoute returns the route that serves a request such as "GET /accounts/acme?a=b", or "".
func findRoute(request string) (route string) {
	request, _, _ = strings.Cut(request, "?")
	for _, op := range operationsCallableByOperators() {
		if op.Route == request {
			return op.Route
		}
		pattern := "^" + routeParameterPattern.ReplaceAllString(op.Route, "[^/]+") + "$"
		if regexp.MustCompile(pattern).MatchString(request) {
			route = op.Route
		}
	}
	return route
}

// TestStableOperationsMatchOpenAPI calls every stable operation, and validates the requests and
// responses. Validation alone would miss the renaming of an optional field, so each described
// parameter and field must also occur at least once.
func TestStableOperationsMatchOpenAPI(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
			c.Channels.CaptureOnly = true
			e := &c.Channels.Email
			e.Enabled, e.Host, e.Port, e.TLS, e.From = true, "relay.test", 25, "none", "noreply@example.org"
		})
		h := newAdminHarness(t, n)
		c := &stableClient{t: t, harness: h, operations: h.stableOperations(t), seen: map[any]bool{}}

		c.call("GET /openapi.yaml", "")
		c.useMessages()
		c.useAccounts()
		c.useKeysAndSecrets()

		for route, spec := range c.operations {
			c.checkAllSeen(route, spec)
		}
	})
}

func (c *stableClient) useMessages() {
	n := c.harness.node
	delivered := n.MustSubmit(map[string]any{"channel": "whatsapp", "to": "+0001", "body": "b",
		"client_ref": "r", "metadata": map[string]string{"order": "1"}})
	failed := n.MustSubmit(map[string]any{"channel": "whatsapp", "to": "+0002", "body": "b"})
	event := n.MustSubmit(map[string]any{"channel": "webhook", "type": "invoice.paid", "payload": 1})
	n.WaitForStatus(delivered, "delivered")
	n.WaitForStatus(failed, "failed")
	n.WaitForStatus(event, "stored")

	c.call("GET /messages/"+delivered, "")
	c.call("GET /messages?account=acme&status=delivered&channel=whatsapp&to=%2B0001&client_ref=r", "")
	c.call("GET /messages?type=invoice.paid&callbacks=true", "")
	c.call("GET /messages?accepted_after=1999-01-01T00:00:00Z&accepted_before=2999-01-01T00:00:00Z", "")
	page := c.call("GET /messages?limit=1", "")
	c.call(fmt.Sprint("GET /messages?cursor=", page["next_cursor"]), "")
	c.call("GET /usage/acme?month="+time.Now().UTC().Format("2006-01"), "")

	n.BackUp(filepath.Join(c.t.TempDir(), "backup"))
	n.Request("PUT", "/v1/suppressions/+0001", "")
	c.call("POST /erasures", `{"to":"+0001"}`)
	c.call("POST /erasures", `{"to":"+0001","remove_opt_outs":true}`)
	c.call("POST /erasures", `{"account":"acme"}`)
}

func (c *stableClient) useAccounts() {
	const limits = `"requests_per_minute":60,"burst":10,"concurrent":5,"per_day":100,"per_month":1000,
		"bytes_per_day":"1GiB","endpoints":3,"state_bytes":"4MiB"`
	c.call("PUT /plans/gold", `{`+limits+`,"name":"gold","version":1,"highest_priority":"high",
		"mode":"enforce","channels":["email"],"providers":["email"],"text_retention":"7d"}`)
	c.call("GET /plans/gold", "")
	c.call("GET /plans", "")

	c.call("POST /accounts", `{"id":"shop","plan":"gold","name":"Shop","callback_url":"https://shop.example/a"}`)
	c.call("PUT /accounts/blog", `{"plan":"basic"}`)
	c.call("PUT /accounts/shop", `{"plan":"gold","name":"The shop","time_zone":"Europe/Berlin","suspended":true}`)
	c.call("PATCH /accounts/shop", `{"callback_url":"https://shop.example/b","providers":["email"],
		"allowed_from":["email:shop.example"]}`)
	c.call("PATCH /accounts/shop/overrides", `{`+limits+`}`)
	c.call("GET /accounts/shop", "")
	c.call("GET /accounts", "")

	c.call("DELETE /accounts/shop/overrides", "")
	c.call("DELETE /accounts/shop?waiting=cancel", "")
	c.call("DELETE /plans/gold", "")

	c.call("DELETE /accounts/acme?waiting=cancel", "")
	c.call("GET /usage/acme?deleted=1", "")
}

func (c *stableClient) useKeysAndSecrets() {
	key := c.call("POST /accounts/blog/keys", `{"label":"ci","test":true,"scopes":"read","ttl_seconds":86400}`)
	c.harness.node.Request("GET", "/v1/messages", "", "Authorization", fmt.Sprint("Bearer ", key["key"]))
	time.Sleep(time.Hour) // last_used_at may lag by this much
	c.call("GET /accounts/blog/keys", "")
	c.call(fmt.Sprint("DELETE /accounts/blog/keys/", key["id"]), "")

	key = c.call("POST /accounts/blog/keys", "")
	c.call(fmt.Sprint("DELETE /keys/", key["id"]), "")

	c.call("GET /accounts/blog/secret", "")
	c.call("POST /accounts/blog/secret", "")
	c.call(c.harness.createPathObjects(c.t, "GET /platforms/:name/secret", "app"), "")
}

// stableClient calls stable operations, and records which parts of their descriptions have occurred.
type stableClient struct {
	t          *testing.T
	harness    *adminHarness
	operations map[string]*openapi3.Operation
	seen       map[any]bool // of *openapi3.Operation, *openapi3.Parameter and bodyField
}

// bodyField is a field of a request or a response. Operations that share a schema share its fields.
type bodyField struct {
	schema    *openapi3.Schema
	name      string
	direction string // "request" or "response"
}

// call sends a request that must succeed, and returns the response's JSON object, if any.
func (c *stableClient) call(request, body string) map[string]any {
	c.t.Helper()
	spec := c.operations[findRoute(request)]
	if spec == nil {
		c.t.Fatalf("%s is not a stable operation", request)
	}
	c.seen[spec] = true

	got := adminRequest(c.harness.SocketHandler(), request, body)
	response := spec.Responses.Status(got.Code)
	if response == nil {
		c.t.Fatalf("%s: the status %d is not described: %s", request, got.Code, got.Body)
	}

	_, rawQuery, _ := strings.Cut(request, "?")
	query, err := url.ParseQuery(rawQuery)
	must(c.t, "parse the query", err)
	for name := range query {
		parameter := spec.Parameters.GetByInAndName(openapi3.ParameterInQuery, name)
		if parameter == nil {
			c.t.Errorf("%s: the parameter %s is not described", request, name)
		}
		c.seen[parameter] = true
	}

	if body != "" {
		if spec.RequestBody == nil {
			c.t.Fatalf("%s: the request's body is not described", request)
		}
		c.checkBody(request, "request", spec.RequestBody.Value.Content.Get(jsonType), []byte(body))
	}
	return c.checkResponse(request, response.Value, got)
}

const jsonType = "application/json"

func (c *stableClient) checkResponse(
	request string, spec *openapi3.Response, got *httptest.ResponseRecorder,
) map[string]any {
	c.t.Helper()
	if got.Body.Len() == 0 && len(spec.Content) == 0 {
		return nil
	}

	contentType := got.Header().Get("Content-Type")
	content := spec.Content.Get(contentType)
	if content == nil {
		c.t.Fatalf("%s: a response of the type %q is not described", request, contentType)
	}
	if content != spec.Content.Get(jsonType) {
		return nil
	}
	return c.checkBody(request, "response", content, got.Body.Bytes())
}

func (c *stableClient) checkBody(
	request, direction string, content *openapi3.MediaType, body []byte,
) (object map[string]any) {
	c.t.Helper()
	must(c.t, "parse the "+direction+" of "+request, json.Unmarshal(body, &object))
	if err := content.Schema.Value.VisitJSON(object); err != nil {
		c.t.Errorf("%s: the %s does not match shapes.yaml: %v", request, direction, err)
	}

	c.recordFields(direction, content.Schema.Value, object)
	return object
}

func (c *stableClient) recordFields(direction string, schema *openapi3.Schema, value any) {
	switch value := value.(type) {
	case []any:
		for _, item := range value {
			if schema.Items != nil {
				c.recordFields(direction, schema.Items.Value, item)
			}
		}
	case map[string]any:
		for name, property := range schema.Properties {
			if value[name] != nil {
				c.seen[bodyField{schema, name, direction}] = true
				c.recordFields(direction, property.Value, value[name])
			}
		}
	}
}

func (c *stableClient) checkAllSeen(route string, spec *openapi3.Operation) {
	if !c.seen[spec] {
		c.t.Errorf("%s is stable, but this test does not call it", route)
		return
	}

	for _, p := range spec.Parameters {
		// Confirm is generated from the operation's declaration.
		if p.Value.In == openapi3.ParameterInQuery && p.Value.Name != "confirm" && !c.seen[p.Value] {
			c.t.Errorf("%s: no request had the parameter %s", route, p.Value.Name)
		}
	}

	if spec.RequestBody != nil {
		c.checkFieldsSeen(route, "request", spec.RequestBody.Value.Content.Get(jsonType).Schema.Value)
	}
	for _, response := range spec.Responses.Map() {
		if content := response.Value.Content.Get(jsonType); content != nil {
			c.checkFieldsSeen(route, "response", content.Schema.Value)
		}
	}
}

func (c *stableClient) checkFieldsSeen(route, direction string, schema *openapi3.Schema) {
	if schema.Items != nil {
		c.checkFieldsSeen(route, direction, schema.Items.Value)
	}

	for name, property := range schema.Properties {
		if property.Value.Extensions[stableExtension] == false {
			continue
		}
		if !c.seen[bodyField{schema, name, direction}] {
			c.t.Errorf("%s: no %s had the field %s", route, direction, name)
		}
		c.checkFieldsSeen(route, direction, property.Value)
	}
}

// adminURLPattern matches an admin API request in the manual. An example with curl has no method.
var adminURLPattern = regexp.MustCompile(`(?:([A-Z]+) )?/admin/v1(/[\w./-]+)`)

func TestManualCallsOnlyStableOperations(t *testing.T) {
	t.Parallel()
	var stable map[string]*openapi3.Operation
	sim.Run(t, func(t *testing.T) { stable = newAdminHarness(t, appliancetest.Start(t)).stableOperations(t) })

	pages, err := filepath.Glob("../packaging/doc/*.md")
	must(t, "find the pages", err)

	count := 0
	for _, page := range pages {
		for _, match := range adminURLPattern.FindAllStringSubmatch(readText(t, page), -1) {
			count++
			if request := cmp.Or(match[1], "GET") + " " + match[2]; stable[findRoute(request)] == nil {
				t.Errorf("%s calls %s, which is not a stable operation", page, request)
			}
		}
	}
	if count < 5 {
		t.Errorf("found %d requests, want at least 5", count)
	}
}
