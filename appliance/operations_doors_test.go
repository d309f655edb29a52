package appliance_test

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/go-json-experiment/json"
	"github.com/google/go-cmp/cmp"

	"forebay/appliance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv/sim"
	"forebay/httpapi/admin"
)

var update = flag.Bool("update", false, "write the table of operations into "+operationsPage)

const operationsPage = "../packaging/doc/admin.md"

// TestOperationsAtEveryDoor: commands and documents are made from the table of operations, and the
// page names its rows. This checks that the rows are fit for that.
func TestOperationsAtEveryDoor(t *testing.T) {
	t.Parallel()
	all := appliance.Operations()
	t.Run("rows", func(t *testing.T) { checkRows(t, all) })
	t.Run("words", func(t *testing.T) { checkWords(t, all) })
	t.Run("manual", func(t *testing.T) { checkManual(t, all) })
	t.Run("openapi", func(t *testing.T) { sim.Run(t, checkOpenAPI) })
	t.Run("page", func(t *testing.T) {
		files, err := filepath.Glob("../web/static/*.js")
		must(t, "find the scripts", err)
		var scripts string
		for _, file := range files {
			scripts += readText(t, file)
		}
		if named := routesIn(t, scripts, `"([A-Z]+ /.*?)"`); len(named) < 10 {
			t.Errorf("only %v were found: the test no longer finds the page's calls", named)
		}
	})
}

// routesIn returns the routes that a pattern finds in a text. Each must be in the table.
func routesIn(t *testing.T, text, pattern string) (routes []string) {
	for _, found := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
		isIt := func(op admin.Operation) bool { return op.Route == found[1] }
		if !slices.ContainsFunc(ofOperators(), isIt) {
			t.Errorf("there is no operation %s", found[1])
		}
		routes = append(routes, found[1])
	}
	return routes
}

func checkRows(t *testing.T, all []admin.Operation) {
	seen := map[string]bool{}
	for _, op := range all {
		if seen[op.Route] {
			t.Errorf("%s is there twice", op.Route)
		}
		seen[op.Route] = true
		forOperators := op.Handle != nil || op.MinRole != "" || op.AllowBilling || op.Command != ""
		if op.IsNodeOnly() && (forOperators || op.HandleOnNode == nil) {
			t.Errorf("%s is for nodes: it needs Here, and nothing of operators", op.Route)
		}
		if !op.IsNodeOnly() && op.Handle == nil {
			t.Errorf("%s has no Do", op.Route)
		}
	}
}

var parameter = regexp.MustCompile(`[:*](\w+)`)

func checkWords(t *testing.T, all []admin.Operation) {
	seen := map[string]bool{}
	for _, op := range all {
		if op.Summary == "" || strings.Contains(op.Summary, "/") || seen[op.Summary] {
			t.Errorf("%s needs words of its own, for people; it has %q", op.Route, op.Summary)
		}
		seen[op.Summary] = true
		for _, part := range strings.Split(op.Route, "/") {
			if strings.HasPrefix(part, ":") && !slices.Contains(strings.Fields(op.Summary), part) {
				t.Errorf("the words of %s do not say which %s", op.Route, part)
			}
		}
		for _, name := range parameter.FindAllString(op.Summary, -1) {
			if !strings.Contains(op.Route, name) {
				t.Errorf("the words of %s have %s, and the route does not", op.Route, name)
			}
		}
	}
}

func checkManual(t *testing.T, all []admin.Operation) {
	const head = "| to | request | command | role | recorded | asks other nodes |\n|---|---|---|---|---|---|\n"
	capitals := func(text string) string {
		return parameter.ReplaceAllStringFunc(text, func(p string) string {
			return strings.ToUpper(p[1:])
		})
	}
	yes := map[bool]string{true: "yes "}
	byPath := func(a, b admin.Operation) int {
		_, req := a.MethodAndPath()
		_, y := b.MethodAndPath()
		return strings.Compare(req, y)
	}
	before, _, _ := strings.Cut(readText(t, operationsPage), head)
	want := before + head
	ofNodes := "\nOnly nodes can ask each other to\n\n"
	for _, op := range slices.SortedStableFunc(slices.Values(all), byPath) {
		role := op.MinRole
		if op.AllowBilling {
			role += ", billing"
		}
		recorded := op.Sensitive || !strings.HasPrefix(op.Route, "GET ")
		if op.IsNodeOnly() {
			ofNodes += "- " + op.Summary + "\n"
			continue
		}
		var commands []string
		for _, line := range op.Commands() {
			commands = append(commands, "`"+line+"` ")
		}
		want += fmt.Sprintf("| %s | `%s` | %s| %s | %s| %s|\n", capitals(op.Summary),
			capitals(op.Route), strings.Join(commands, "or "), role, yes[recorded], yes[op.HandleOnNode != nil])
	}
	want += ofNodes
	if *update {
		must(t, "write the page", os.WriteFile(operationsPage, []byte(want), 0o644))
	}
	if diff := cmp.Diff(readText(t, operationsPage), want); diff != "" {
		t.Errorf("%s (-) differs from the table (+). If that is meant, run "+
			"`go test ./appliance -run TestOperationsAtEveryDoor -update`:\n%s", operationsPage, diff)
	}
}

// checkOpenAPI: a caller gets a valid document, with the operations that the role may use and
// nothing else. /operations lists the same.
func checkOpenAPI(t *testing.T) {
	d := newDesk(t, appliancetest.Start(t))
	shaped := routesIn(t, readText(t, "../httpapi/admin/shapes.yaml"), `(?m)^  ([A-Z]+ /\S*):( .*)?$`)
	for _, role := range []string{admin.RoleBilling, admin.RoleViewer, admin.RoleAdmin} {
		token := d.token(t, role)
		text := operate(d.OpsHandler(false), "GET /openapi.yaml", "", token...).Body.Bytes()
		doc, err := openapi3.NewLoader().LoadFromData(text)
		must(t, "read the document", err)
		must(t, "validate the document", doc.Validate(t.Context()))
		var declared, documented, listed []string
		for _, op := range ofOperators() {
			if op.Allows(role) {
				declared = append(declared, parameter.ReplaceAllString(op.Route, "{$1}"))
			}
			if role == admin.RoleBilling && op.AllowBilling && !slices.Contains(shaped, op.Route) {
				t.Errorf("%s is for billing systems, and needs its answer in shapes.yaml", op.Route)
			}
		}
		for path, item := range doc.Paths.Map() {
			for method, op := range item.Operations() {
				documented = append(documented, method+" "+path)
				if !strings.Contains(fmt.Sprint(*op.Security), "token:["+role+"]") {
					t.Errorf("%s %s does not name the role %s", method, path, role)
				}
			}
		}
		var list admin.List[string]
		text = operate(d.OpsHandler(false), "GET /operations", "", token...).Body.Bytes()
		must(t, "read the list", json.Unmarshal(text, &list))
		for _, route := range list.Data {
			listed = append(listed, parameter.ReplaceAllString(route, "{$1}"))
		}
		slices.Sort(declared)
		for door, got := range map[string][]string{"document": documented, "list": listed} {
			if diff := cmp.Diff(declared, slices.Sorted(slices.Values(got))); diff != "" {
				t.Errorf("%s: operations (-) and %s (+) differ:\n%s", role, door, diff)
			}
		}
		put := doc.Paths.Find("/accounts/{account}").Put
		if role == admin.RoleBilling && (put.RequestBody == nil || put.Responses.Status(201) == nil) {
			t.Errorf("PUT /accounts/{account} has lost its shape")
		}
	}
}
