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
	"github.com/google/go-cmp/cmp"

	"forebay/appliance"
	"forebay/appliance/appliancetest"
	"forebay/httpapi/admin"
)

var update = flag.Bool("update", false, "write the table of operations into "+operationsPage)

const operationsPage = "../packaging/doc/admin.md"

// TestOperationsAtEveryDoor holds what people use against the table of operations. The manual's
// list is made from it. Commands, page and OpenAPI file are written by hand, for their readers.
func TestOperationsAtEveryDoor(t *testing.T) {
	t.Parallel()
	d := newDesk(t, appliancetest.Start(t))
	all := appliance.Operations()
	t.Run("words", func(t *testing.T) { checkWords(t, all) })
	t.Run("manual", func(t *testing.T) { checkManual(t, all) })
	t.Run("openapi", func(t *testing.T) { checkOpenAPI(t, d) })
	t.Run("page", func(t *testing.T) {
		calls := regexp.MustCompile("\"(GET|POST|PUT|PATCH|DELETE)\",\\s+[\"`](/[^\"`?]*)")
		if used := usedIn(t, all, calls, "../web/static/*.js"); len(used) < 8 {
			t.Errorf("only %v were found: the test no longer finds the page's calls", used)
		}
	})
	t.Run("commands", func(t *testing.T) {
		calls := regexp.MustCompile("[\"`](GET|POST|PUT|PATCH|DELETE) (/[^\"`? ]*)")
		used := usedIn(t, all, calls, "forebay/*.go", "../httpapi/admin/client.go")
		for _, op := range all {
			if op.OnlyForNodes() {
				continue
			}
			if _, excused := withoutCommand[op.Route]; used[op.Route] == excused {
				t.Errorf("%s needs either a command, or a reason in withoutCommand", op.Route)
			}
		}
	})
}

// withoutCommand are the operations for which no command has a line, and why.
var withoutCommand = map[string]string{
	"GET /keys":                           "`key list` without an account leaves that part out",
	"POST /keys":                          "so does `key create`",
	"PUT /accounts/:account":              "for billing systems",
	"DELETE /accounts/:account/keys/:key": "for billing systems",
	"GET /plans/:plan":                    "for billing systems",
	"GET /openapi.yaml":                   "for billing systems",
	"GET /messages/:message/content":      "for the page",
	"POST /receivers/:receiver/try":       "for the page",

	"DELETE /accounts/:account/suppressions/*address": "for the page",
}

var parameter = regexp.MustCompile(`[:*](\w+)`)

func checkWords(t *testing.T, all []admin.Operation) {
	seen := map[string]bool{}
	for _, op := range all {
		if op.Words == "" || strings.Contains(op.Words, "/") || seen[op.Words] {
			t.Errorf("%s needs words of its own, for people; it has %q", op.Route, op.Words)
		}
		seen[op.Words] = true
		for _, part := range strings.Split(op.Route, "/") {
			if strings.HasPrefix(part, ":") && !slices.Contains(strings.Fields(op.Words), part) {
				t.Errorf("the words of %s do not say which %s", op.Route, part)
			}
		}
		for _, name := range parameter.FindAllString(op.Words, -1) {
			if !strings.Contains(op.Route, name) {
				t.Errorf("the words of %s have %s, and the route does not", op.Route, name)
			}
		}
	}
}

func checkManual(t *testing.T, all []admin.Operation) {
	const head = "| to | request | role | recorded | asks other nodes |\n|---|---|---|---|---|\n"
	capitals := func(text string) string {
		return parameter.ReplaceAllStringFunc(text, func(p string) string {
			return strings.ToUpper(p[1:])
		})
	}
	yes := map[bool]string{true: "yes "}
	byPath := func(a, b admin.Operation) int {
		_, x := a.MethodAndPath()
		_, y := b.MethodAndPath()
		return strings.Compare(x, y)
	}
	before, _, _ := strings.Cut(readText(t, operationsPage), head)
	want := before + head
	for _, op := range slices.SortedStableFunc(slices.Values(all), byPath) {
		role := op.Role
		if op.Billing {
			role += ", billing"
		}
		recorded := op.Discloses || !strings.HasPrefix(op.Route, "GET ")
		if op.OnlyForNodes() {
			continue
		}
		want += fmt.Sprintf("| %s | `%s` | %s | %s| %s|\n",
			capitals(op.Words), capitals(op.Route), role, yes[recorded], yes[op.Here != nil])
	}
	if *update {
		must(t, "write the page", os.WriteFile(operationsPage, []byte(want), 0o644))
	}
	if diff := cmp.Diff(readText(t, operationsPage), want); diff != "" {
		t.Errorf("%s (-) differs from the table (+). If that is meant, run "+
			"`go test ./appliance -run TestOperationsAtEveryDoor -update`:\n%s", operationsPage, diff)
	}
}

// checkOpenAPI: the document has the operations for the role billing, and nothing else.
func checkOpenAPI(t *testing.T, d *desk) {
	text := operate(d.Socket(), "GET /openapi.yaml", "").Body.Bytes()
	doc, err := openapi3.NewLoader().LoadFromData(text)
	must(t, "read the document", err)
	must(t, "validate the document", doc.Validate(t.Context()))
	var documented, declared []string
	for path, item := range doc.Paths.Map() {
		for method := range item.Operations() {
			documented = append(documented, method+" "+path)
		}
	}
	for _, op := range ofOperators() {
		if op.Billing {
			declared = append(declared, parameter.ReplaceAllString(op.Route, "{$1}"))
		}
	}
	slices.Sort(documented)
	slices.Sort(declared)
	if diff := cmp.Diff(declared, documented); diff != "" {
		t.Errorf("operations (-) and document (+) differ:\n%s", diff)
	}
}

// usedIn returns the routes that some source files call. calls finds method and path. Each call
// must be that of an operation.
func usedIn(
	t *testing.T, all []admin.Operation, calls *regexp.Regexp, patterns ...string,
) map[string]bool {
	var files []string
	for _, pattern := range patterns {
		found, err := filepath.Glob(pattern)
		must(t, "find the files", err)
		files = append(files, found...)
	}
	used := map[string]bool{}
	for _, file := range files {
		if strings.HasSuffix(file, "_test.go") {
			continue
		}
		text := sewn.ReplaceAllString(readText(t, file), "/ARGUMENT/")
		for _, call := range calls.FindAllStringSubmatch(text, -1) {
			request, known := call[1]+" "+call[2], false
			for _, op := range all {
				if fits(request, op.Route) {
					used[op.Route], known = true, true
				}
			}
			if !known {
				t.Errorf("%s calls %s, and there is no such operation", file, request)
			}
		}
	}
	return used
}

// sewn finds a value that stands between two strings of a path.
var sewn = regexp.MustCompile(`/" ?\+ ?[\w.()]+ ?\+ ?"/`)

// fits reports whether a request in source code is one for a route. What the code fills in is
// written in capitals, in ${…}, or after the end of the string.
func fits(request, route string) bool {
	have, want := strings.Split(request, "/"), strings.Split(route, "/")
	if len(have) != len(want) || have[0] != want[0] {
		return false
	}
	for i := 1; i < len(have); i++ {
		computed := strings.HasPrefix(have[i], "${")
		argument := have[i] == strings.ToUpper(have[i]) && parameter.MatchString(want[i])
		if have[i] != want[i] && !computed && !argument {
			return false
		}
	}
	return true
}
