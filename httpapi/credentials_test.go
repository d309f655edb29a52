package httpapi

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"

	"github.com/getkin/kin-openapi/openapi3"
)

// documentedOperation is a route as declared in openapi.yaml.
type documentedOperation struct {
	method, path string // path parameters are replaced with "x", as in /v1/messages/x
	needsAPIKey  bool
}

// documentedOperations returns all operations in openapi.yaml. TestOpenAPIMatchesRoutes ensures
// that these are all of the routes.
func documentedOperations(t *testing.T) (all []documentedOperation) {
	t.Helper()
	doc := openAPIDoc(t)
	paths := doc.Paths.Map()
	for _, path := range slices.Sorted(maps.Keys(paths)) {
		for method, operation := range paths[path].Operations() {
			all = append(all, documentedOperation{
				method: method, path: fillPathParams(path), needsAPIKey: requiresAPIKey(doc, operation),
			})
		}
	}
	return all
}

func requiresAPIKey(doc *openapi3.T, specOperation *openapi3.Operation) bool {
	security := &doc.Security
	if specOperation.Security != nil {
		security = specOperation.Security
	}
	return len(*security) > 0
}

// fillPathParams replaces each parameter in an OpenAPI path with "x".
func fillPathParams(path string) string {
	for before, rest, found := strings.Cut(path, "{"); found; before, rest, found = strings.Cut(path, "{") {
		_, after, _ := strings.Cut(rest, "}")
		path = before + "x" + after
	}
	return path
}

// recordingKeyService is a KeyService that records the account names that are passed to
// Authenticate.
type recordingKeyService struct {
	fakeKeyService
	seenAccountNames map[string]bool
}

func (k recordingKeyService) Authenticate(key string, name message.AccountName) (Principal, error) {
	k.seenAccountNames[name.String()] = true
	return k.fakeKeyService.Authenticate(key, name)
}

// Every route rejects a Forebay-Account header that is not a valid account name, for example an
// internal account ID. Such a value must not reach the KeyService, which might accept it. A
// platform key gives access to all accounts whose names have a certain prefix, and an invalid name
// can have that prefix too.
func TestInvalidAccountNameIsRejected(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		names := map[string]bool{}
		f := newFixture(t, func(c *Config) { c.Keys = recordingKeyService{c.Keys.(fakeKeyService), names} })
		for _, op := range documentedOperations(t) {
			if !op.needsAPIKey {
				continue
			}
			for _, name := range []string{"user-ann~1", "user-ann~2", "user-ann~", "~1", "-user-ann", "user-ann/x",
				"user-ann x", "user-änn", "-user", strings.Repeat("u", message.MaxAccountNameLength+1)} {
				rec := f.do(op.method, op.path, "", "Authorization", "Bearer "+multiAccountAPIKey,
					headerAccount, name, headerPlan, "basic")
				if rec.Code != 422 || !strings.Contains(rec.Body.String(), headerAccount) {
					t.Errorf("%s %s as %q: got %d %s, want 422", op.method, op.path, name, rec.Code, rec.Body)
				}
			}
		}
		delete(names, "")
		if len(names) > 0 {
			t.Errorf("Authenticate was called with the invalid names %v", names)
		}
	})
}

// No route reveals a message's recipient or metadata to an API key that is only permitted to send.
func TestSendOnlyKeyNeverSeesRecipients(t *testing.T) {
	t.Parallel()
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, _ := newLifecycleFixture(t)
		const privateMessageJSON = `{"channel":"email","to":"zoe@private.example","subject":"s","body":"b",` +
			`"client_ref":"x","metadata":{"a":"private too"}}`
		id := f.mustSubmit(t, privateMessageJSON)
		for _, op := range documentedOperations(t) {
			path := strings.Replace(op.path, "/x/cancel", "/"+id.String()+"/cancel", 1)
			if path == "/v1/messages/cancel" {
				path += "?client_ref=x"
			}
			rec := f.do(op.method, path, "", "Authorization", "Bearer "+sendScopeAPIKey)
			if strings.HasSuffix(op.path, "/cancel") && rec.Code != 200 {
				t.Errorf("%s %s: got %d %s", op.method, path, rec.Code, rec.Body)
			}
			for _, word := range []string{"private"} {
				if strings.Contains(rec.Body.String(), word) {
					t.Errorf("%s %s leaks %s: %s", op.method, path, word, rec.Body)
				}
			}
		}
	})
}
