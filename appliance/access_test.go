package appliance_test

import (
	"fmt"
	"io"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/go-json-experiment/json"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// This file tests the access rules of both APIs. The tests walk the rules, so they cover a new route
// or input as soon as it is declared. TestGeneratedAccessTables makes each change of a rule visible
// in the manual.

// namedCallers is one column of an access table.
type namedCallers struct {
	name    string
	callers access.Callers
}

var (
	keyKinds = []namedCallers{{"live key", access.LiveKey}, {"test key", access.TestKey},
		{"platform key", access.PlatformKey}, {"test platform key", access.TestPlatformKey}}
	keyScopes = []namedCallers{{account.ScopeSend, access.SendScope},
		{account.ScopeRead, access.ReadScope}, {account.ScopeEndpoints, access.EndpointsScope},
		{account.ScopeProviders, access.ProvidersScope}}
	tokenRoles = []namedCallers{{admin.RoleMetrics, access.MetricsRole},
		{admin.RoleViewer, access.ViewerRole}, {admin.RoleOperator, access.OperatorRole},
		{admin.RoleAdmin, access.AdminRole}, {admin.RoleBilling, access.BillingRole},
		{admin.RoleSupport, access.SupportRole}}
)

// testCredential is a real credential, and the kind of caller that the credential must count as.
type testCredential struct {
	namedCallers
	headers []string // alternating names and values
}

// accessProbe is a request that has at most one input.
type accessProbe struct {
	name        string
	query, body string
	headers     []string
	allowed     access.Callers // who may send the input, if they may call the route
	isUnknown   bool           // the route does not declare the input
}

// invalidJSONValue has the wrong type for nearly every field, so that a probe changes nothing.
const invalidJSONValue = "[[1.5]]"

// probesFor returns a request without inputs, a request for each declared input, and requests with
// undeclared inputs.
func probesFor(route string, rule access.Rule) []accessProbe {
	probes := []accessProbe{
		{name: "no input", allowed: rule.Callers},
		{name: "an undeclared parameter", query: "undeclared=1", allowed: rule.Callers, isUnknown: true},
	}
	if !strings.HasPrefix(route, "GET ") && route != "PUT /v1/suppressions" { // whose body is CSV
		probes = append(probes, accessProbe{name: "an undeclared field", body: `{"undeclared":1}`,
			allowed: rule.Callers, isUnknown: true})
	}
	for _, name := range rule.Body.Names() {
		probes = append(probes, accessProbe{name: "the field " + name,
			body: fmt.Sprintf(`{%q:%s}`, name, invalidJSONValue), allowed: rule.Body.CallersOf(name)})
	}
	for _, name := range rule.Query.Names() {
		probes = append(probes, accessProbe{name: "the parameter " + name, query: name + "=x",
			allowed: rule.Query.CallersOf(name)})
	}
	for _, name := range rule.Headers.Names() {
		probes = append(probes, accessProbe{name: "the header " + name, headers: []string{name, "x"},
			allowed: rule.Headers.CallersOf(name)})
	}
	return probes
}

var unknownInputPattern = regexp.MustCompile("is not a known field|has an unknown parameter")

// checkRuleIsEnforced sends each probe of a route with each credential. send returns the response
// body, which also shows the rejection of a line in a batch.
func checkRuleIsEnforced(
	t *testing.T, route string, rule access.Rule, credentials []testCredential,
	send func(p accessProbe, headers []string) string,
) {
	if rule.Callers == 0 {
		t.Errorf("nobody may call %s", route)
	}
	for _, name := range rule.Headers.Names() {
		if !slices.Contains(access.ControlledHeaders, name) {
			t.Errorf("%s declares the header %s, which is not in ControlledHeaders", route, name)
		}
	}
	for _, c := range credentials {
		for _, p := range probesFor(route, rule) {
			response := send(p, slices.Concat(c.headers, p.headers))
			wantAllowed := rule.Callers.Includes(c.callers) && p.allowed.Includes(c.callers)
			isForbidden := strings.Contains(response, `"code":"forbidden"`)
			isUnknown := unknownInputPattern.MatchString(response)
			if isForbidden == wantAllowed || isUnknown != (wantAllowed && p.isUnknown) ||
				strings.Contains(response, `"code":"unauthenticated"`) {
				t.Errorf("%s with %s, as %s: allowed is %v, but got %.300s",
					route, p.name, c.name, wantAllowed, response)
			}
		}
	}
}

// TestAccessRulesAreEnforced sends every input of every route with every kind of credential.
func TestAccessRulesAreEnforced(t *testing.T) {
	t.Parallel()
	// On the real clock, the node's event loop serves the requests that qualify for the fast path.
	t.Run("public API on the event loop", func(t *testing.T) {
		checkPublicRules(t, "POST /v1/messages", "GET /v1/messages/{id}")
	})
	t.Run("public API on net/http", func(t *testing.T) {
		sim.Run(t, func(t *testing.T) { checkPublicRules(t, slices.Sorted(maps.Keys(httpapi.AccessRules()))...) })
	})
	t.Run("admin API", func(t *testing.T) { sim.Run(t, checkAdminRules) })
}

// createPublicCredentials creates a portal link, and a key of each kind with each scope.
func createPublicCredentials(t *testing.T, n *appliancetest.Node) (credentials []testCredential) {
	for _, kind := range keyKinds {
		for _, scope := range append([]namedCallers{{"", kind.callers}}, keyScopes...) {
			request := cluster.CreateKeyRequest{Scope: scope.name, IsTest: strings.Contains(kind.name, "test"),
				IsPlatformKey: strings.Contains(kind.name, "platform")}
			owner, headers := "acme", []string(nil)
			if request.IsPlatformKey {
				owner, headers = "", []string{"Forebay-Account", "acme"}
			}
			key, err := n.Admin.CreateKey(t.Context(), owner, request)
			must(t, "create a key", err)
			credentials = append(credentials, testCredential{
				namedCallers{kind.name + " " + scope.name, kind.callers & scope.callers},
				append(headers, "Authorization", "Bearer "+key.Secret)})
		}
	}
	var link httpapi.PortalLink
	_, text := n.Request(http.MethodPost, "/v1/portal", "")
	must(t, "create a link", json.Unmarshal([]byte(text), &link))
	_, key, _ := strings.Cut(link.URL, "#")
	return append(credentials, testCredential{namedCallers{"portal link", access.PortalLink},
		[]string{"Authorization", "Bearer " + key}})
}

func checkPublicRules(t *testing.T, routes ...string) {
	n := appliancetest.Start(t, appliancetest.WithWebhooks)
	endpointID, _ := n.AddEndpoint("http://127.0.0.1:1/")
	credentials, rules := createPublicCredentials(t, n), httpapi.AccessRules()
	const unusedID = "01a22756-6129-7000-8000-68e15f35627a"
	for _, route := range routes {
		if rules[route].Callers == access.Anonymous {
			continue
		}
		method, path, _ := strings.Cut(regexp.MustCompile(`{\w+}`).ReplaceAllString(route, unusedID), " ")
		if strings.HasSuffix(path, "/test") { // this route looks up its endpoint before it reads the body
			path = strings.Replace(path, unusedID, endpointID, 1)
		}
		checkRuleIsEnforced(t, route, rules[route], credentials, func(p accessProbe, headers []string) string {
			query := p.query
			if route == "GET /v1/messages" { // some callers may list only the messages to an endpoint
				query += "&endpoint=ep_aaaaaaaaaaaaaaaa"
			}
			r, err := http.NewRequest(method, strings.TrimSuffix(n.URL+path+"?"+query, "?"), strings.NewReader(p.body))
			must(t, "create a request", err)
			r.Header.Set("Content-Type", "application/json")
			if strings.HasSuffix(path, "/batch") {
				r.Header.Set("Content-Type", "application/x-ndjson")
			}
			for header := range slices.Chunk(headers, 2) {
				r.Header.Set(header[0], header[1])
			}
			// A connection that net/http has served once never returns to the event loop.
			if p.query != "" || r.Header.Get("Prefer") != "" {
				defer n.Client.CloseIdleConnections()
			}
			response, err := n.Client.Do(r)
			must(t, route, err)
			defer response.Body.Close()
			text, err := io.ReadAll(response.Body)
			must(t, route, err)
			return string(text)
		})
	}
}

func checkAdminRules(t *testing.T) {
	n := appliancetest.Start(t)
	withRealHandlers := newAdminHarness(t, n)
	var credentials []testCredential
	for _, role := range tokenRoles {
		credentials = append(credentials, testCredential{role, withRealHandlers.createToken(t, role.name)})
	}
	if len(credentials) != len(admin.Roles) {
		t.Errorf("tokenRoles has %d roles, want %d", len(credentials), len(admin.Roles))
	}
	h := newAdminHarness(t, n, func(c *admin.Config) {
		for i := range c.Operations {
			c.Operations[i].Handle = doNothing
		}
	})
	socketCaller := []testCredential{{namedCallers: namedCallers{"socket user", access.AdminRole}}}
	for _, op := range operationsCallableByOperators() {
		request := fillRouteParams(op.Route, "acme")
		sendTo := func(handler http.Handler) func(accessProbe, []string) string {
			return func(p accessProbe, headers []string) string {
				return adminRequest(handler, request+"?"+p.query, p.body, headers...).Body.String()
			}
		}
		checkRuleIsEnforced(t, op.Route, op.AccessRule(), credentials, sendTo(h.OpsHandler(false)))
		checkRuleIsEnforced(t, op.Route, op.AccessRule(), socketCaller, sendTo(h.SocketHandler()))
		for _, field := range op.Body.Names() {
			got := adminRequest(withRealHandlers.SocketHandler(), request,
				fmt.Sprintf(`{%q:%s}`, field, invalidJSONValue))
			if unknownInputPattern.Match(got.Body.Bytes()) {
				t.Errorf("%s declares the field %s, which its handler does not know", op.Route, field)
			}
		}
	}
}

const accessDocPath = "../packaging/doc/access.md"

func TestGeneratedAccessTables(t *testing.T) {
	t.Parallel()
	const heading = "\n## Public API\n\n"
	publicRules, adminRules := httpapi.AccessRules(), map[string]access.Rule{}
	var anonymousRoutes string
	for _, route := range slices.Sorted(maps.Keys(publicRules)) {
		if publicRules[route].Callers == access.Anonymous {
			anonymousRoutes += "- `" + route + "`\n"
			delete(publicRules, route)
		}
	}
	for _, op := range operationsCallableByOperators() {
		adminRules[routeParameterPattern.ReplaceAllString(op.Route, "{$1}")] = op.AccessRule()
	}
	introduction, _, _ := strings.Cut(readText(t, accessDocPath), heading)
	want := introduction + heading +
		formatAccessTable(publicRules, append(slices.Clone(keyKinds), namedCallers{"portal link", access.PortalLink})) +
		"\nThese routes need no API key:\n\n" + anonymousRoutes +
		"\n## Admin API\n\n" + formatAccessTable(adminRules, tokenRoles)
	testenv.CheckGenerated(t, accessDocPath, want)
}

// formatAccessTable returns a Markdown table with one row for each route. The row lists the inputs
// that all of the route's callers may send. The other inputs get rows of their own.
func formatAccessTable(rules map[string]access.Rule, columns []namedCallers) string {
	table := "| request | inputs |"
	for _, column := range columns {
		table += " " + column.name + " |"
	}
	table += "\n" + strings.Repeat("|---", 2+len(columns)) + "|\n"
	byPath := func(a, b string) int {
		return strings.Compare(a[strings.Index(a, "/"):]+" "+a, b[strings.Index(b, "/"):]+" "+b)
	}
	for _, route := range slices.SortedFunc(maps.Keys(rules), byPath) {
		rule := rules[route]
		inputsByCallers := map[access.Callers][]string{rule.Callers: nil}
		addInputs := func(inputs access.Inputs, format string) {
			for _, name := range inputs.Names() {
				if name != "Forebay-Account" && name != "Forebay-Plan" { // the same for every route
					callers := rule.Callers & inputs.CallersOf(name)
					inputsByCallers[callers] = append(inputsByCallers[callers], fmt.Sprintf(format, name))
				}
			}
		}
		addInputs(rule.Body, "`%s`")
		addInputs(rule.Query, "`?%s`")
		addInputs(rule.Headers, "`%s:`")
		label := "`" + route + "`"
		for _, callers := range slices.Backward(slices.Sorted(maps.Keys(inputsByCallers))) {
			table += "| " + label + " | " + strings.Join(inputsByCallers[callers], ", ") + " |"
			for _, column := range columns {
				table += " " + formatAccessCell(callers&column.callers) + " |"
			}
			table, label = table+"\n", ""
		}
	}
	return table
}

// formatAccessCell returns the scopes of a set of API keys, "yes" for other callers, and "" for
// the empty set.
func formatAccessCell(callers access.Callers) string {
	var scopes []string
	for _, scope := range keyScopes {
		if scope.callers.Includes(callers) {
			scopes = append(scopes, scope.name)
		}
	}
	if scopes == nil && callers != 0 {
		return "yes"
	}
	return strings.Join(scopes, ", ")
}
