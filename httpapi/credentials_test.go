package httpapi

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"forebay/wal/message"

	"github.com/getkin/kin-openapi/openapi3"
)

// operation is a route as the document declares it.
type operation struct {
	method, path string // without parameters: /v1/messages/x
	keyed        bool   // needs an API key
}

// operations are all that openapi.yaml has, and so all that are routed: see
// TestOpenAPIHasTheRoutes.
func operations(t *testing.T) (all []operation) {
	t.Helper()
	doc := document(t)
	paths := doc.Paths.Map()
	for _, path := range slices.Sorted(maps.Keys(paths)) {
		for method, declared := range paths[path].Operations() {
			all = append(all, operation{method: method, path: targetOf(path), keyed: needsKey(doc, declared)})
		}
	}
	return all
}

func needsKey(doc *openapi3.T, declared *openapi3.Operation) bool {
	security := &doc.Security
	if declared.Security != nil {
		security = declared.Security
	}
	return len(*security) > 0
}

// targetOf gives each parameter of a path a value.
func targetOf(path string) string {
	for before, rest, has := strings.Cut(path, "{"); has; before, rest, has = strings.Cut(path, "{") {
		_, after, _ := strings.Cut(rest, "}")
		path = before + "x" + after
	}
	return path
}

// namesHeard remembers which accounts the keys were asked about.
type namesHeard struct {
	memoryKeys
	heard map[string]bool
}

func (k namesHeard) Authenticate(key string, name message.AccountName) (Principal, error) {
	k.heard[name.String()] = true
	return k.memoryKeys.Authenticate(key, name)
}

// TestOnlyNamesNameAccounts: no route takes the id of an account, or anything else that is not a
// name, for an account, whatever the prefix of the platform key lets through.
func TestOnlyNamesNameAccounts(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		heard := map[string]bool{}
		w := newWorld(t, func(c *Config) { c.Keys = namesHeard{c.Keys.(memoryKeys), heard} })
		for _, op := range operations(t) {
			if !op.keyed {
				continue
			}
			for _, name := range []string{"user-ann~1", "user-ann~2", "user-ann~", "~1", "User-ann", "user-ann/x",
				"user-ann x", "user-änn", "-user", strings.Repeat("u", message.MaxNameLen+1)} {
				rec := w.do(op.method, op.path, "", "Authorization", "Bearer "+platformKey,
					headerAccount, name, headerPlan, "basic")
				if rec.Code != 422 || !strings.Contains(rec.Body.String(), headerAccount) {
					t.Errorf("%s %s as %q: got %d %s, want 422", op.method, op.path, name, rec.Code, rec.Body)
				}
			}
		}
		delete(heard, "")
		if len(heard) > 0 {
			t.Errorf("keys were asked about %v", heard)
		}
	})
}

// TestSendersLearnNoRecipients: whatever a key that may only send asks for, no answer says to whom
// a message went.
func TestSendersLearnNoRecipients(t *testing.T) {
	t.Parallel()
	onBothPaths(t, func(t *testing.T) {
		w, _ := newLifeWorld(t)
		const private = `{"channel":"email","to":"zoe@private.example","subject":"s","body":"b","client_ref":"x","metadata":{"a":"private too"}}`
		id := w.submitted(t, private)
		for _, op := range operations(t) {
			path := strings.Replace(op.path, "/x/cancel", "/"+id.String()+"/cancel", 1)
			if path == "/v1/messages/cancel" {
				path += "?client_ref=x"
			}
			rec := w.do(op.method, path, "", "Authorization", "Bearer "+sendKey)
			if strings.HasSuffix(op.path, "/cancel") && rec.Code != 200 {
				t.Errorf("%s %s: got %d %s", op.method, path, rec.Code, rec.Body)
			}
			for _, word := range []string{"private"} {
				if strings.Contains(rec.Body.String(), word) {
					t.Errorf("%s %s shows %s: %s", op.method, path, word, rec.Body)
				}
			}
		}
	})
}
