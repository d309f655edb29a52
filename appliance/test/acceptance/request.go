package acceptance

import (
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
)

// Route is an operation of the public API, as described in /openapi.yaml.
type Route struct {
	Method, Path string
	Scope        string // permission that the API key must have; empty if the route needs no key
}

// DocumentedRoutes reads the routes and their scopes from the node's /openapi.yaml.
func DocumentedRoutes(t *testing.T, n *appliancetest.Node) (routes []Route) {
	t.Helper()
	_, text := n.Request(http.MethodGet, "/openapi.yaml", "")
	doc, err := openapi3.NewLoader().LoadFromData([]byte(text))
	must(t, "parse the OpenAPI description", err)
	paths := doc.Paths.Map()
	for _, path := range slices.Sorted(maps.Keys(paths)) {
		for method, specOperation := range paths[path].Operations() {
			op := Route{Method: method, Path: path}
			if specOperation.Security == nil {
				t.Errorf("%s %s does not declare its scope", method, path)
			} else if len(*specOperation.Security) > 0 {
				op.Scope = (*specOperation.Security)[0]["key"][0]
			}
			routes = append(routes, op)
		}
	}
	return routes
}

func GetStatusCode(t *testing.T, url string, header http.Header) (status int) {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, http.NoBody)
	must(t, "create a request", err)
	r.Header, r.Host = header, header.Get("Host")
	client := sim.Client(t)
	defer client.CloseIdleConnections()
	response, err := client.Do(r)
	must(t, "get "+url, err)
	response.Body.Close()
	return response.StatusCode
}

// APICaller sends requests to a node's public API with one credential.
type APICaller struct {
	T      *testing.T
	Node   *appliancetest.Node
	Header []string // empty for the node's default live key
}

// Expect sends a request such as "GET /v1/limits", checks the status, and returns the response body.
func (c APICaller) Expect(want int, request, body string, header ...string) string {
	c.T.Helper()
	method, path, _ := strings.Cut(request, " ")
	status, text := c.Node.Request(method, path, body, append(header, c.Header...)...)
	if status != want {
		c.T.Fatalf("%s %s: got %d %s, want %d", request, body, status, text, want)
	}
	return text
}

// FirstID returns the value of the first "id" member in a JSON response.
func FirstID(response string) string {
	_, rest, _ := strings.Cut(response, `"id":"`)
	id, _, _ := strings.Cut(rest, `"`)
	return id
}

func RespondJSON(w http.ResponseWriter, status int, text string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_, _ = io.WriteString(w, text)
}

// ReadManualPages returns the concatenated text of the named pages.
func ReadManualPages(t *testing.T, names ...string) string {
	t.Helper()
	var text []byte
	for _, name := range names {
		page, err := os.ReadFile("../../../../packaging/doc/" + name)
		must(t, "read the manual", err)
		text = append(text, page...)
	}
	return string(text)
}

// RequestInputs holds what a request has in place of a valid request's inputs.
type RequestInputs struct {
	PathValues, Headers map[string]string
	Query, Body         string
}

func RandomLowercase(n int) string {
	text := make([]byte, n)
	for i := range text {
		text[i] = 'a' + byte(rand.N(26))
	}
	return string(text)
}
