package appliance_test

import (
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/go-json-experiment/json"
	"github.com/google/go-cmp/cmp"

	"forebay/appliance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
)

const operationsDocPath = "../packaging/doc/admin.md"

// TestOperationsMatchCLIDocsAndStatusPage checks that the table of admin operations is consistent
// with everything that depends on it: the generated CLI commands, the OpenAPI documents, and the
// routes that the status page calls.
func TestOperationsMatchCLIDocsAndStatusPage(t *testing.T) {
	t.Parallel()
	operations := appliance.Operations()
	t.Run("entries", func(t *testing.T) { checkRoutesAndHandlers(t, operations) })
	t.Run("summaries", func(t *testing.T) { checkSummaries(t, operations) })
	t.Run("openapi", func(t *testing.T) { sim.Run(t, checkOpenAPI) })
	t.Run("page", func(t *testing.T) {
		files, err := filepath.Glob("../web/static/*.js")
		must(t, "find the scripts", err)
		var scripts string
		for _, file := range files {
			scripts += readText(t, file)
		}
		if scriptRoutes := findKnownRoutes(t, scripts, `"([A-Z]+ /.*?)"`); len(scriptRoutes) < 10 {
			t.Errorf("found only %v: the pattern no longer matches the page's requests", scriptRoutes)
		}
	})
}

// findKnownRoutes returns the routes that pattern matches in text, and checks that each is in the
// table of operations.
func findKnownRoutes(t *testing.T, text, pattern string) (routes []string) {
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
		hasRoute := func(op admin.Operation) bool { return op.Route == match[1] }
		if !slices.ContainsFunc(operationsCallableByOperators(), hasRoute) {
			t.Errorf("no such operation: %s", match[1])
		}
		routes = append(routes, match[1])
	}
	return routes
}

func checkRoutesAndHandlers(t *testing.T, operations []admin.Operation) {
	seenRoutes := map[string]bool{}
	for _, op := range operations {
		if seenRoutes[op.Route] {
			t.Errorf("%s is declared twice", op.Route)
		}
		seenRoutes[op.Route] = true
		hasOperatorFields := op.Handle != nil || op.MinRole != "" || op.AllowBillingRole || op.Command != ""
		if op.IsCallableOnlyByNodes() && (hasOperatorFields || op.HandleOnNode == nil) {
			t.Errorf("%s is node-only: it needs HandleOnNode, and must not have Handle, a role or a command", op.Route)
		}
		if !op.IsCallableOnlyByNodes() && op.Handle == nil {
			t.Errorf("%s has no Handle function", op.Route)
		}
	}
}

var routeParameterPattern = regexp.MustCompile(`[:*](\w+)`)

func checkSummaries(t *testing.T, operations []admin.Operation) {
	seen := map[string]bool{}
	for _, op := range operations {
		if op.Summary == "" || strings.Contains(op.Summary, "/") || seen[op.Summary] {
			t.Errorf("%s needs a unique, human-readable summary; got %q", op.Route, op.Summary)
		}
		seen[op.Summary] = true
		for _, part := range strings.Split(op.Route, "/") {
			if strings.HasPrefix(part, ":") && !slices.Contains(strings.Fields(op.Summary), part) {
				t.Errorf("the summary of %s does not mention the parameter %s", op.Route, part)
			}
		}
		for _, name := range routeParameterPattern.FindAllString(op.Summary, -1) {
			if !strings.Contains(op.Route, name) {
				t.Errorf("the summary of %s mentions %s, which is not a parameter of the route", op.Route, name)
			}
		}
	}
}

func TestGeneratedOperationsTable(t *testing.T) {
	t.Parallel()
	operations := appliance.Operations()
	const tableHeader = "| operation | request | command | role | in audit log | calls other nodes | stable |\n" +
		"|---|---|---|---|---|---|---|\n"
	upperCaseParams := func(text string) string {
		return routeParameterPattern.ReplaceAllStringFunc(text, func(p string) string {
			return strings.ToUpper(p[1:])
		})
	}
	yesOrBlank := map[bool]string{true: "yes "}
	byPath := func(a, b admin.Operation) int {
		_, x := a.MethodAndPath()
		_, y := b.MethodAndPath()
		return strings.Compare(x, y)
	}
	var stable map[string]*openapi3.Operation
	sim.Run(t, func(t *testing.T) { stable = newAdminHarness(t, appliancetest.Start(t)).stableOperations(t) })

	textBeforeTable, _, _ := strings.Cut(readText(t, operationsDocPath), tableHeader)
	want := textBeforeTable + tableHeader
	nodeOnlyList := "\nThese operations are internal, and only available to other nodes:\n\n"
	for _, op := range slices.SortedStableFunc(slices.Values(operations), byPath) {
		role := strings.Join(op.RoleNames(), ", ")
		isAuditLogged := op.ReturnsSensitiveData || !strings.HasPrefix(op.Route, "GET ")
		if op.IsCallableOnlyByNodes() {
			nodeOnlyList += "- " + op.Summary + "\n"
			continue
		}
		var commands []string
		for _, line := range op.CLICommands() {
			commands = append(commands, "`"+line+"` ")
		}
		want += fmt.Sprintf("| %s | `%s` | %s| %s | %s| %s| %s|\n", upperCaseParams(op.Summary),
			upperCaseParams(op.Route), strings.Join(commands, "or "), role, yesOrBlank[isAuditLogged],
			yesOrBlank[op.HandleOnNode != nil], yesOrBlank[stable[op.Route] != nil])
	}
	want += nodeOnlyList
	testenv.CheckGenerated(t, operationsDocPath, want)
}

// checkOpenAPI checks that each role gets a valid OpenAPI document. The document must describe
// exactly the operations that the role may use, and GET /operations must list the same operations.
func checkOpenAPI(t *testing.T) {
	h := newAdminHarness(t, appliancetest.Start(t))
	routesWithSchema := findKnownRoutes(t, readText(t, "../httpapi/admin/shapes.yaml"), `(?m)^  ([A-Z]+ /\S*):( .*)?$`)
	for _, role := range []string{admin.RoleBilling, admin.RoleViewer, admin.RoleAdmin} {
		token := h.createToken(t, role)
		text := adminRequest(h.OpsHandler(false), "GET /openapi.yaml", "", token...).Body.Bytes()
		doc, err := openapi3.NewLoader().LoadFromData(text)
		must(t, "read the document", err)
		must(t, "validate the document", doc.Validate(t.Context()))
		var declaredRoutes, documentedRoutes, listedRoutes []string
		for _, op := range operationsCallableByOperators() {
			if op.Allows(role) {
				declaredRoutes = append(declaredRoutes, routeParameterPattern.ReplaceAllString(op.Route, "{$1}"))
			}
			if role == admin.RoleBilling && op.AllowBillingRole && !slices.Contains(routesWithSchema, op.Route) {
				t.Errorf("%s is available to the billing role, so its response must be described in shapes.yaml",
					op.Route)
			}
		}
		for path, item := range doc.Paths.Map() {
			for method, op := range item.Operations() {
				documentedRoutes = append(documentedRoutes, method+" "+path)
				if !strings.Contains(fmt.Sprint(*op.Security), "token:["+role+"]") {
					t.Errorf("%s %s does not name the role %s", method, path, role)
				}
			}
		}
		var list admin.ListResponse[string]
		text = adminRequest(h.OpsHandler(false), "GET /operations", "", token...).Body.Bytes()
		must(t, "read the list", json.Unmarshal(text, &list))
		for _, route := range list.Data {
			listedRoutes = append(listedRoutes, routeParameterPattern.ReplaceAllString(route, "{$1}"))
		}
		slices.Sort(declaredRoutes)
		for source, got := range map[string][]string{"document": documentedRoutes, "list": listedRoutes} {
			if diff := cmp.Diff(declaredRoutes, slices.Sorted(slices.Values(got))); diff != "" {
				t.Errorf("%s: operations (-) and %s (+) differ:\n%s", role, source, diff)
			}
		}
		putOperation := doc.Paths.Find("/accounts/{account}").Put
		if role == admin.RoleBilling && (putOperation.RequestBody == nil || putOperation.Responses.Status(201) == nil) {
			t.Errorf("PUT /accounts/{account} lacks its request body or 201 response")
		}
	}
}
