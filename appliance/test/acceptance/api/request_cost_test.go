package api

import (
	"bufio"
	"cmp"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/access"
)

// TestEveryRequestHasBoundedCost puts deep, wide and invalid values into every input of every route
// of both APIs, with valid credentials. The routes and inputs come from the access rules and from
// /openapi.yaml, so those that are added later are covered.
//
// The test is not parallel, because it measures the allocations of the whole process.
func TestEveryRequestHasBoundedCost(t *testing.T) {
	testenv.SkipIfShort(t)
	sim.Run(t, func(t *testing.T) {
		const token = "correct-horse"
		n := appliancetest.Start(t, appliancetest.WithWebhooks,
			appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()), func(c *config.Config) {
				c.HTTP.AdminToken, c.Channels.Bounces.MailgunKey = token, "key"
				c.Channels.WhatsApp.AppSecret = fakes.WhatsAppAppSecret
				c.Channels.WhatsApp.PhoneNumberID = "1"
			})
		doc, err := openapi3.NewLoader().LoadFromData([]byte(n.MustGet("/openapi.yaml")))
		must(t, "parse the OpenAPI description", err)
		receiver := appliancetest.NewWebhookReceiver(t)
		messageID := n.MustSubmit(map[string]any{"channel": "archive", "body": "x"})
		routeCount, requestCount := 0, 0
		attack := func(r *attackedRoute) {
			// Each route gets objects of its own, because a request may succeed in deleting them.
			routeCount++
			account := fmt.Sprint("victim", routeCount)
			appliancetest.EnsureAccount(t, n.Admin, account, "basic")
			r.pathValues = map[string]string{"account": account, "id": messageID,
				"message": messageID, "address": "ann@example.org"}
			if strings.Contains(r.name, "/endpoints/") {
				id := addEndpointToAttack(n, r.name, receiver.URL, account)
				r.pathValues["id"], r.pathValues["endpoint"] = id, id
			}
			r.attack(t)
			requestCount += r.requestCount
		}

		rules := httpapi.AccessRules()
		for _, name := range slices.Sorted(maps.Keys(rules)) {
			// A test key may use the channels that this node does not have.
			key, err := n.Admin.CreateKey(t.Context(), "", cluster.CreateKeyRequest{
				IsPlatformKey: true, IsTest: name == "POST /v1/messages"})
			must(t, "create a key", err)
			r := &attackedRoute{name: name, address: n.Addr().String(), rule: rules[name],
				headers: map[string]string{"Authorization": "Bearer " + key.Secret,
					"Forebay-Account": "acme", "Content-Type": "application/json"}}
			r.addDocumentedInputs(doc)
			attack(r)
		}
		// Let the WAL delete the stored messages, or each erasure and export would decode them all.
		time.Sleep(150 * time.Second)
		for _, isLast := range []bool{false, true} {
			for _, op := range appliance.Operations() {
				if op.IsCallableOnlyByNodes() || isLast != (op.Route == "POST /drain") {
					continue
				}
				method, path := op.MethodAndPath()
				attack(&attackedRoute{name: method + " " + path, address: n.OpsAddr().String(),
					rule: op.AccessRule(), headers: map[string]string{
						"Authorization": "Bearer " + token, "Content-Type": "application/json"}})
			}
		}
		t.Logf("sent %d requests to %d routes", requestCount, routeCount)
	})
}

// addEndpointToAttack returns the ID of a new endpoint. For the routes that retry, its host is
// unreachable, because they would otherwise get 429 after a few requests.
func addEndpointToAttack(n *appliancetest.Node, route, receiverURL, name string) string {
	if route != "POST /v1/endpoints/{id}/retry" && route != "POST /v1/endpoints/{id}/enable" {
		id, _ := n.AddEndpoint(receiverURL + "/" + name)
		return id
	}

	id, _ := n.AddEndpoint("http://127.0.0.1:9/" + name)
	for range 10 {
		acceptance.SubmitWebhook(n, id, nil)
	}
	time.Sleep(5 * time.Second)
	return id
}

var validMessages = []string{
	`{"channel":"webhook","type":"a","payload":{}}`,
	`{"channel":"email","to":"ann@example.org","subject":"a","body":"a"}`,
	`{"channel":"whatsapp","to":"+4915112345678","template":{"name":"a","language":"en",
		"components":[{"type":"a","index":0,"parameters":[{"type":"a"}],"cards":[{}]}]}}`,
}

// validBodies lets hostile values get past a route's required fields. Other routes start from {}.
var validBodies = map[string][]string{
	"POST /v1/messages":              validMessages,
	"POST /v1/messages/batch":        validMessages[:1],
	"POST /v1/endpoints":             {`{"url":"http://127.0.0.1:1/"}`},
	"POST /v1/endpoints/{id}/resend": {`{"since":"1999-01-01T00:00:00Z"}`},
	"POST /hooks/email":              {`{"signature":{},"event-data":{}}`},
	"POST /hooks/whatsapp": {`{"object":"whatsapp_business_account","entry":[{"changes":[{"value":{
		"metadata":{"phone_number_id":"1"},"user_preferences":[{"wa_id":"49151","value":"stop"}],
		"messages":[{"id":"a","from":"49151","type":"text","text":{"body":"a"}}],
		"statuses":[{"id":"a","status":"failed","timestamp":"1700000000","errors":[{}]}]}}]}]}`},
	"POST /admin/v1/erasures":        {`{"to":"bob@example.org"}`},
	"POST /admin/v1/exports":         {`{"to":"bob@example.org"}`},
	"POST /admin/v1/accounts":        {`{"id":"new","plan":"basic"}`},
	"POST /admin/v1/account-imports": {`{"format":"forebay-accounts","version":1}`},
	"PUT /admin/v1/plans/:plan":      {`{"requests_per_minute":1,"burst":1,"concurrent":1}`},
}

// hostileTexts are values for parameters, headers and JSON strings.
var hostileTexts = []string{
	"\x00", "\xff", "a\x00@example.org", "a\xff@example.org", "\xed\xa0\x80", "%", "'\\", "-1",
	"9223372036854775807", "1e999", "0000-01-01T00:00:00+23:59", "9999-12-31T23:59:59-23:59",
	strings.Repeat("a", 3000) + "@example.org", strings.Repeat("a,", 3000),
	strings.Repeat("(", 4000), strings.Repeat("\x7f", 4000),
}

// hostileValues returns values for a body or one of its fields. Each shape comes in several sizes,
// so that some get past the limits on a body.
var hostileValues = sync.OnceValue(func() (values []string) {
	repeat := strings.Repeat
	list := func(element string) func(int) string {
		return func(n int) string { return "[" + repeat(element+",", n) + element + "]" }
	}
	for _, generate := range []func(n int) string{
		list(`""`), list(`{}`), list(`0`),
		func(n int) string { return repeat("[", n) + repeat("]", n) },
		func(n int) string { return `"` + repeat("\x7f", 3*n) + `"` },
		func(n int) string { return `{"` + repeat("\x7f", 3*n) + `":""}` },
		func(n int) string {
			var members strings.Builder
			for i := range n {
				fmt.Fprintf(&members, `"%x ":"",`, i)
			}
			return "{" + members.String() + `"":""}`
		},
		func(n int) string {
			depth := min(n/32, 300)
			return repeat(`[{"type":"a","cards":[{"components":`, depth) + list(`{}`)(n) +
				repeat(`}]}]`, depth)
		},
	} {
		values = append(values, generate(100), generate(850), generate(4000), generate(60_000))
	}
	escape := strings.NewReplacer("\x00", `\u0000`, `\`, `\\`)
	for _, text := range hostileTexts {
		values = append(values, `"`+escape.Replace(text)+`"`)
	}
	return append(values, "null", "-1", "9223372036854775807", "1e999")
})

// attackedRoute is a route, and what a valid request to it needs.
type attackedRoute struct {
	name, address       string
	rule                access.Rule
	headers, pathValues map[string]string
	parameters          []string // query parameters in addition to those of the rule
	fields              []string // likewise for the body, as JSON pointers

	plain                      requestCost // of a request without hostile values
	requestCount, failureCount int
}

type requestCost struct {
	status, requestBytes, allocatedBytes int
	response                             []byte
}

func (r *attackedRoute) addDocumentedInputs(doc *openapi3.T) {
	method, path, _ := strings.Cut(r.name, " ")
	op := doc.Paths.Find(path).GetOperation(method)
	for _, p := range op.Parameters {
		if p.Value.In == openapi3.ParameterInQuery {
			r.parameters = append(r.parameters, p.Value.Name)
		}
	}
	if op.RequestBody == nil {
		return
	}
	content := op.RequestBody.Value.Content
	mediaType := slices.Min(slices.Collect(maps.Keys(content)))
	r.headers["Content-Type"] = mediaType
	r.fields = schemaPointers("", content[mediaType].Schema)
}

// schemaPointers returns a JSON pointer to every value that a schema describes.
func schemaPointers(pointer string, schema *openapi3.SchemaRef) []string {
	if schema == nil {
		return nil
	}
	s := schema.Value
	pointers := append(schemaPointers(pointer+"/0", s.Items), pointer)
	pointers = append(pointers, schemaPointers(pointer+"/Comments", s.AdditionalProperties.Schema)...)
	for name, property := range s.Properties {
		pointers = append(pointers, schemaPointers(pointer+"/"+name, property)...)
	}
	for _, part := range slices.Concat(s.AllOf, s.AnyOf, s.OneOf) {
		pointers = append(pointers, schemaPointers(pointer, part)...)
	}
	return pointers
}

// cutAtPointer returns the text of a JSON document before and after the value at pointer, which it
// adds if necessary.
func cutAtPointer(t *testing.T, document, pointer string) (before, after string) {
	var set func(v any, path []string) any
	set = func(v any, path []string) any {
		if len(path) == 0 {
			return "CUT"
		}
		if path[0] == "0" {
			list, _ := v.([]any)
			return []any{set(append(list, nil)[0], path[1:])}
		}
		object, ok := v.(map[string]any)
		if !ok {
			object = map[string]any{}
		}
		object[path[0]] = set(object[path[0]], path[1:])
		return object
	}
	var v any
	must(t, "parse a valid body", json.Unmarshal([]byte(document), &v))
	text, err := json.Marshal(set(v, strings.Split(pointer, "/")[1:]), json.Deterministic(true))
	must(t, "encode a body", err)
	before, after, _ = strings.Cut(string(text), `"CUT"`)
	return before, after
}

var pathParameterPattern = regexp.MustCompile(`\{\w+\}|[:*]\w+`)

func (r *attackedRoute) attack(t *testing.T) {
	bodies := validBodies[r.name]
	if bodies == nil {
		bodies = []string{"{}"}
	}
	r.plain = r.send(t, acceptance.RequestInputs{Body: bodies[0]})
	for _, text := range hostileTexts {
		for _, parameter := range pathParameterPattern.FindAllString(r.name, -1) {
			values := map[string]string{parameter: url.PathEscape(text)}
			r.check(t, acceptance.RequestInputs{Body: bodies[0], PathValues: values})
		}
		for _, name := range slices.Concat(r.rule.Query.Names(), r.parameters) {
			r.check(t, acceptance.RequestInputs{Body: bodies[0], Query: name + "=" + url.QueryEscape(text)})
		}
		r.check(t, acceptance.RequestInputs{Body: bodies[0], Query: url.QueryEscape(text) + "=1"})
		for _, name := range append(r.rule.Headers.Names(), "X-Request-Id", "Host") {
			r.check(t, acceptance.RequestInputs{Body: bodies[0], Headers: map[string]string{name: text}})
		}
		r.check(t, acceptance.RequestInputs{Body: text})
	}
	if strings.HasPrefix(r.name, "GET ") {
		return
	}
	r.check(t, acceptance.RequestInputs{Body: strings.Repeat(",", 1<<20)})
	if r.headers["Content-Type"] != "application/x-ndjson" { // where every line gets a result
		r.check(t, acceptance.RequestInputs{Body: strings.Repeat("a\n", 1<<19)})
	}
	for _, body := range bodies {
		r.attackFields(t, body)
	}
}

func (r *attackedRoute) attackFields(t *testing.T, validBody string) {
	pointers := slices.Clone(r.fields)
	for _, name := range r.rule.Body.Names() {
		pointers = append(pointers, "/"+name)
	}
	for d := jsontext.NewDecoder(strings.NewReader(validBody)); d.PeekKind() != 0; {
		_, err := d.ReadToken()
		must(t, "parse a valid body", err)
		pointers = append(pointers, string(d.StackPointer()))
	}
	slices.Sort(pointers)
	values := hostileValues()
	for _, pointer := range slices.Compact(pointers) {
		before, after := cutAtPointer(t, validBody, pointer)
		for _, value := range values {
			r.check(t, acceptance.RequestInputs{Body: before + value + after})
		}
	}
}

// check fails the test if a request gets a 5xx response, or costs much more than a plain one.
func (r *attackedRoute) check(t *testing.T, in acceptance.RequestInputs) {
	const (
		maxResponseGrowth = 24 << 10
		// Allocations include garbage, the simulated network and storing an accepted message.
		fixedAllocation, allocationPerRequestByte = 4 << 20, 32
	)
	if r.failureCount >= 5 {
		return
	}
	c := r.send(t, in)
	limit := 2*r.plain.allocatedBytes + fixedAllocation + allocationPerRequestByte*c.requestBytes
	if c.allocatedBytes > limit {
		// Count only what recurs. The request may have filled a pool or started a new memtable.
		time.Sleep(time.Second)
		c.allocatedBytes = min(c.allocatedBytes, r.send(t, in).allocatedBytes)
	}
	// A 401 or a 429 would mean that the request has tested nothing.
	badStatus := c.status >= 500 || c.status == 401 || c.status == 429 ||
		strings.Contains(string(c.response), `"status":503,"detail"`) // in a line of a batch
	tooLong := len(c.response) > 2*len(r.plain.response)+maxResponseGrowth
	if badStatus || tooLong || c.allocatedBytes > limit {
		r.failureCount++
		t.Errorf("%s with %.100q (%d bytes): allocated %d bytes (limit: %d); got %d, %d bytes: %.200s",
			r.name, in, c.requestBytes, c.allocatedBytes, limit, c.status, len(c.response), c.response)
	}
}

func (r *attackedRoute) send(t *testing.T, in acceptance.RequestInputs) requestCost {
	r.requestCount++
	line := pathParameterPattern.ReplaceAllStringFunc(r.name, func(parameter string) string {
		return cmp.Or(in.PathValues[parameter], r.pathValues[strings.Trim(parameter, "{}:*")], "x")
	})
	headers := map[string]string{"Host": "localhost", "Content-Length": fmt.Sprint(len(in.Body))}
	if r.name == "POST /hooks/whatsapp" {
		headers["X-Hub-Signature-256"] = fakes.HubSignature(fakes.WhatsAppAppSecret, []byte(in.Body))
	}
	maps.Copy(headers, r.headers)
	maps.Copy(headers, in.Headers)
	request := fmt.Appendf(nil, "%s?%s HTTP/1.1\r\n", line, in.Query)
	for name, value := range headers {
		request = fmt.Appendf(request, "%s: %s\r\n", name, value)
	}
	request = append(append(request, "\r\n"...), in.Body...)

	conn := sim.Dial(t, r.address)
	defer conn.Close()
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	go conn.Write(request) // fails if the node responds without reading the body
	response, err := http.ReadResponse(bufio.NewReader(conn), nil)
	must(t, "read the response to "+r.name, err)
	cost := requestCost{status: response.StatusCode, requestBytes: len(request)}
	cost.response, err = io.ReadAll(response.Body)
	must(t, "read the response to "+r.name, err)
	runtime.ReadMemStats(&after)
	cost.allocatedBytes = int(after.TotalAlloc - before.TotalAlloc)
	if response.Close {
		// net/http may hold the connection for another 500 ms, so that the client sees the response.
		// If virtual time stood still, such connections would add up to the connection limit.
		time.Sleep(10 * time.Millisecond)
	}
	return cost
}
