package appliance_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"net/http"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/go-json-experiment/json"
	"github.com/google/go-cmp/cmp"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv/sim"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// shownNow are the members of bodies whose values are logged and recorded. A person must have looked at each: it can be neither
// a secret nor an address of somebody.
var shownNow = []string{
	"PATCH /accounts/:account name plan providers time_zone", "POST /accounts id name plan",
	"POST /accounts/:account/keys label prefix scopes", "POST /cluster/members address", "POST /erasures account",
	"POST /exports account", "POST /keys label prefix scopes", "POST /messages/resend priority",
	"POST /tokens name role",
	"PUT /accounts/:account name plan providers time_zone",
	"PUT /plans/:plan burst bytes_per_day channels concurrent endpoints highest_priority mode per_day per_month " +
		"providers requests_per_minute text_retention",
}

// TestOperationsLogOnlyWhatIsDeclared sends every route bodies, paths and queries in which each text is unique, and looks for the
// texts in the log, the record and the metrics. It finds out from the refusals which members a route has, so a new route or
// member is covered as soon as it is there.
func TestOperationsLogOnlyWhatIsDeclared(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		names := membersInSource(t)
		var shown []string
		n := appliancetest.Start(t)
		for _, op := range ofOperators() {
			d := newDesk(t, n)
			target, address := op.Route, false
			for part := range strings.SplitSeq(op.Route, "/") {
				if name := strings.TrimLeft(part, ":*"); name != part {
					target = strings.Replace(target, part, "path-"+name, 1)
					address = address || name == "address"
				}
			}
			target += "?waiting=query-waiting&secret=query-secret&to=query-to"
			body := acceptedBody(t, d.SocketHandler(), target, names)
			where := fmt.Sprintf("%s %s", d.log, d.record.Latest())
			if strings.Contains(where, "query-") || address && strings.Contains(where, "path-address") {
				t.Errorf("%s: a part of the path or query is in the log: %s", op.Route, where)
			}
			line := []string{op.Route}
			for _, name := range slices.Sorted(maps.Keys(body)) {
				if strings.Contains(where, marker(name)) {
					line = append(line, name)
				}
			}
			if len(line) > 1 {
				shown = append(shown, strings.Join(line, " "))
			}
		}
		slices.Sort(shown)
		if diff := cmp.Diff(shownNow, shown); diff != "" {
			t.Errorf("what is logged of bodies has changed (- declared here, + logged):\n%s", diff)
		}
	})
}

func marker(name string) string { return "text-of-" + name + "-" }

// acceptedBody sends a route all members that there are, and leaves out or changes the one that it complains of, until it reads the
// body. It returns that body.
func acceptedBody(t *testing.T, to http.Handler, request string, names []string) map[string]any {
	t.Helper()
	kinds := func(name string) []any {
		m := marker(name)
		return []any{m, []string{m}, []string{message.NewID(1, 1, 7, message.High, 42).String()}, map[string]string{m: m}, 1, true}
	}
	body, tried := map[string]any{}, map[string]int{}
	for _, name := range names {
		body[name] = kinds(name)[0]
	}
	for range 10 * len(names) {
		text, err := json.Marshal(body)
		if err != nil {
			t.Fatal(err)
		}
		response := operate(to, request, string(text))
		var refusal problem.Problem
		if response.Code != http.StatusBadRequest {
			return body
		}
		if err := json.Unmarshal(response.Body.Bytes(), &refusal); err != nil || len(refusal.Errors) == 0 {
			t.Fatalf("%s: %s %v", request, response.Body, err)
		}
		if refusal.Errors[0].Pointer == "" { // it complains of the query
			return body
		}
		name, _, _ := strings.Cut(strings.TrimPrefix(refusal.Errors[0].Pointer, "#/"), "/")
		if tried[name]++; refusal.Errors[0].Detail == "is not known" || tried[name] == len(kinds(name)) {
			delete(body, name)
		} else {
			body[name] = kinds(name)[tried[name]]
		}
	}
	t.Fatalf("%s: no body is read", request)
	return nil
}

// membersInSource returns the JSON names of all fields in the packages that declare bodies.
func membersInSource(t *testing.T) (names []string) {
	t.Helper()
	for _, dir := range []string{"../httpapi/admin", "../httpapi", "../raftstate/account", "../wal/message"} {
		files, err := filepath.Glob(dir + "/*.go")
		if err != nil || len(files) == 0 {
			t.Fatal(dir, err)
		}
		for _, file := range files {
			tree, err := parser.ParseFile(token.NewFileSet(), file, nil, parser.SkipObjectResolution)
			if err != nil {
				t.Fatal(err)
			}
			ast.Inspect(tree, func(n ast.Node) bool {
				if f, ok := n.(*ast.Field); ok && f.Tag != nil {
					tag, _ := strconv.Unquote(f.Tag.Value)
					name, _, _ := strings.Cut(reflect.StructTag(tag).Get("json"), ",")
					names = append(names, name)
				}
				return true
			})
		}
	}
	slices.Sort(names)
	return slices.DeleteFunc(slices.Compact(names), func(name string) bool { return name == "" || name == "-" })
}
