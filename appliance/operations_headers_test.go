package appliance_test

import (
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
)

// sampleAdminBodies holds a valid body for the operations that require one.
var sampleAdminBodies = map[string]string{
	"POST /accounts":             `{"id":"new","plan":"basic"}`,
	"POST /keys":                 `{"platform":true}`,
	"POST /tokens":               `{"name":"x"}`,
	"POST /erasures":             `{"to":"ann@example.org"}`,
	"POST /exports":              `{"to":"ann@example.org"}`,
	"PATCH /endpoints/:endpoint": `{"description":"new"}`,
}

// TestOperationHeadersMatchOpenAPI calls every operation, and compares the headers with the
// generated document in both directions. Some operations cannot succeed on a single idle node. For
// those, the test sees only the error response.
func TestOperationHeadersMatchOpenAPI(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		h := newAdminHarness(t, appliancetest.Start(t, appliancetest.WithWebhooks))
		h.createToken(t, admin.RoleViewer) // without any token, the node never asks for one
		text := adminRequest(h.SocketHandler(), "GET /openapi.yaml", "").Body.Bytes()
		doc, err := openapi3.NewLoader().LoadFromData(text)
		must(t, "read the document", err)
		for i, op := range operationsCallableByOperators() {
			route := routeParameterPattern.ReplaceAllString(op.Route, "{$1}")
			method, path, _ := strings.Cut(route, " ")
			spec := doc.Paths.Find(path).GetOperation(method)
			var documented []string
			for _, p := range spec.Parameters {
				if p.Value.In == openapi3.ParameterInHeader {
					documented = append(documented, p.Value.Name)
				}
			}
			if used := append(op.Headers.Names(), "X-Request-Id"); !slices.Equal(used, documented) {
				t.Errorf("%s uses %v, but the document has %v", op.Route, used, documented)
			}
			h.checkResponseHeaders(t, op, spec, fmt.Sprint("sample", i))
		}
	})
}

// checkResponseHeaders calls op twice with the same idempotency key, and once with an unknown
// token. It creates the objects in op's path, with the given name.
func (h *adminHarness) checkResponseHeaders(
	t *testing.T, op admin.Operation, spec *openapi3.Operation, name string,
) {
	request, body := h.createPathObjects(t, op.Route, name), sampleAdminBodies[op.Route]
	first := adminRequest(h.SocketHandler(), request, body, "Idempotency-Key", name)
	if first.Code >= 300 && (op.AllowBillingRole || len(op.Headers) > 0) {
		t.Errorf("%s: got %d %s; see sampleAdminBodies", op.Route, first.Code, first.Body)
	}
	sent, problem := map[*openapi3.ResponseRef]http.Header{}, spec.Responses.Default()
	for _, got := range []*httptest.ResponseRecorder{
		first,
		adminRequest(h.SocketHandler(), request, body, "Idempotency-Key", name),
		adminRequest(h.OpsHandler(false), request, body, "Authorization", "Bearer unknown"),
	} {
		response := cmp.Or(spec.Responses.Status(got.Code), problem)
		if sent[response] == nil {
			sent[response] = http.Header{}
		}
		for name, values := range got.Header() {
			sent[response].Set(name, values[0])
		}
	}
	for response, header := range sent {
		for name := range response.Value.Headers {
			if header.Get(name) == "" && name != "Retry-After" { // which only a 503 has
				t.Errorf("%s: no response had the documented header %s", op.Route, name)
			}
			header.Del(name)
		}
		for _, name := range []string{"Cache-Control", "Content-Type", "X-Content-Type-Options"} {
			header.Del(name)
		}
		if len(header) > 0 {
			t.Errorf("%s: the document lacks %v", op.Route, slices.Sorted(maps.Keys(header)))
		}
	}
}

// createPathObjects creates an object for each parameter in route, and returns the request line.
func (h *adminHarness) createPathObjects(t *testing.T, route, name string) string {
	n := h.node
	return routeParameterPattern.ReplaceAllStringFunc(route, func(parameter string) string {
		switch parameter {
		case ":account":
			appliancetest.EnsureAccount(t, n.Admin, name, "basic")
		case ":plan":
			const limits = `{"requests_per_minute":1,"burst":1,"concurrent":1}`
			adminRequest(h.SocketHandler(), "PUT /plans/"+name, limits)
		case ":key":
			adminRequest(h.SocketHandler(), "PUT /accounts/"+name, `{"plan":"basic"}`)
			key, err := n.Admin.CreateKey(t.Context(), name, cluster.CreateKeyRequest{})
			must(t, "create a key", err)
			return key.ID
		case ":name":
			if strings.Contains(route, "/platforms/") {
				adminRequest(h.SocketHandler(), "POST /keys",
					`{"platform":true,"plan":"basic","prefix":"`+name+`-"}`)
				return name + "-*"
			}
		case ":endpoint":
			id, _ := n.AddEndpoint("https://" + name + ".example/")
			return id
		case ":message":
			return n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		case ":breaker":
			return "email"
		}
		return name
	})
}
