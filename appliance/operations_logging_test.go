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

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// loggedBodyFields lists, for each route, the request body fields whose values appear in log output
// and in the audit log. Before adding a field, make sure that it can hold neither a secret nor a
// recipient's address.
var loggedBodyFields = []string{
	"PATCH /accounts/:account allowed_from name plan providers time_zone",
	"PATCH /accounts/:account/overrides burst bytes_per_day concurrent endpoints per_day " +
		"per_month requests_per_minute state_bytes",
	"PATCH /platforms/:name plan",
	"POST /account-exports accounts",
	"POST /accounts id name plan",
	"POST /accounts/:account/keys label plan prefix scopes", "POST /cluster/members address", "POST /erasures account",
	"POST /exports account", "POST /keys label plan prefix scopes", "POST /messages/resend priority",
	"POST /tokens name role",
	"PUT /accounts/:account allowed_from name plan providers time_zone",
	"PUT /plans/:plan burst bytes_per_day channels concurrent endpoints highest_priority mode per_day per_month " +
		"providers requests_per_minute state_bytes text_retention",
}

// TestOperationsLogOnlyDeclaredFields sends a request to each route, with a unique string in every
// part of the body, path and query. It then searches the log output and the audit log for those
// strings. Of the body fields, only those in loggedBodyFields may appear.
//
// The test finds out which fields a route accepts by trial and error (see
// findDecodableRequestBody), so new routes and fields are covered automatically.
func TestOperationsLogOnlyDeclaredFields(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		fieldNames := jsonFieldNames(t)
		var loggedFields []string
		n := appliancetest.Start(t)
		for _, op := range operationsCallableByOperators() {
			h := newAdminHarness(t, n)
			target, hasAddress := op.Route, false
			for part := range strings.SplitSeq(op.Route, "/") {
				if name := strings.TrimLeft(part, ":*"); name != part {
					target = strings.Replace(target, part, "path-"+name, 1)
					hasAddress = hasAddress || name == "address"
				}
			}
			adminRequest(h.SocketHandler(), target+"?waiting=query-waiting&secret=query-secret&to=query-to", "")
			target += "?"
			for _, name := range op.Query.Names() {
				target += name + "=query-" + name + "&"
			}
			body := findDecodableRequestBody(t, h.SocketHandler(), target, fieldNames)
			output := fmt.Sprintf("%s %s", h.log, h.auditLog.LatestLines())
			if strings.Contains(output, "query-") || hasAddress && strings.Contains(output, "path-address") {
				t.Errorf("%s: a path or query value was logged: %s", op.Route, output)
			}
			line := []string{op.Route}
			for _, name := range slices.Sorted(maps.Keys(body)) {
				if strings.Contains(output, uniqueMarker(name)) {
					line = append(line, name)
				}
			}
			if len(line) > 1 {
				loggedFields = append(loggedFields, strings.Join(line, " "))
			}
		}
		slices.Sort(loggedFields)
		if diff := cmp.Diff(loggedBodyFields, loggedFields); diff != "" {
			t.Errorf("the logged body fields have changed (- declared here, + logged):\n%s", diff)
		}
	})
}

func uniqueMarker(name string) string { return "text-of-" + name + "-" }

// findDecodableRequestBody finds a request body that the route can decode, by trial and error. The
// first body contains all the given fields. Whenever the route rejects a field,
// findDecodableRequestBody changes the field's type or removes the field, and tries again.
func findDecodableRequestBody(t *testing.T, handler http.Handler, request string, fieldNames []string) map[string]any {
	t.Helper()
	candidateValues := func(name string) []any {
		m := uniqueMarker(name)
		return []any{m, []string{m}, []string{message.NewID(1, 1, 7, message.High, 42).String()},
			map[string]string{m: m}, 1, true}
	}
	body, candidateIndexByField := map[string]any{}, map[string]int{}
	for _, name := range fieldNames {
		body[name] = candidateValues(name)[0]
	}
	for range 10 * len(fieldNames) {
		text, err := json.Marshal(body)
		if err != nil {
			t.Fatal(err)
		}
		response := adminRequest(handler, request, string(text))
		var rejection problem.Problem
		if response.Code != http.StatusBadRequest {
			return body
		}
		if err := json.Unmarshal(response.Body.Bytes(), &rejection); err != nil || len(rejection.Errors) == 0 {
			t.Fatalf("%s: %s %v", request, response.Body, err)
		}
		if rejection.Errors[0].Pointer == "" { // the error is about the query, not the body
			return body
		}
		name, _, _ := strings.Cut(strings.TrimPrefix(rejection.Errors[0].Pointer, "#/"), "/")
		isUnknown := strings.HasPrefix(rejection.Errors[0].Detail, "is not a known field")
		if candidateIndexByField[name]++; isUnknown || candidateIndexByField[name] == len(candidateValues(name)) {
			delete(body, name)
		} else {
			body[name] = candidateValues(name)[candidateIndexByField[name]]
		}
	}
	t.Fatalf("%s: found no body that the route accepts", request)
	return nil
}

// jsonFieldNames returns the JSON names of all struct fields in the packages that declare request
// bodies.
func jsonFieldNames(t *testing.T) (names []string) {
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
