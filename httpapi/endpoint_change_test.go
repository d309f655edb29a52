package httpapi

import (
	"cmp"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/go-json-experiment/json"

	"forebay/appliance/test/testenv/sim"
)

// routesLeavingEndpointUnchanged lists the write routes below /v1/endpoints that leave the endpoint
// as it is.
var routesLeavingEndpointUnchanged = []string{
	"POST /v1/endpoints/:id/resend", "POST /v1/endpoints/:id/retry", "POST /v1/endpoints/:id/test",
}

// This test checks two rules for each write route below /v1/endpoints:
//
//   - The route rejects an unknown field.
//   - The route applies a request only once per Idempotency-Key, even if the first request used up
//     the storage quota. The routes in routesLeavingEndpointUnchanged are exempt from this rule.
//
// The test walks the route table, so it also covers routes that are added later.
func TestEndpointChangesRejectUnknownFieldsAndAreIdempotent(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		validBodies := map[string]string{
			"POST /v1/endpoints":      `{"url":"https://new.example/"}`,
			"PATCH /v1/endpoints/:id": `{"description":"new"}`,
		}
		for _, rt := range newFixture(t).routes() {
			if rt.method == http.MethodGet || !strings.HasPrefix(rt.path, "/v1/endpoints") {
				continue
			}
			name := rt.method + " " + rt.path
			endpoints, quota := newFakeEndpoints(t), &storagePermit{remainingUnits: 1000}
			f := newFixture(t, func(c *Config) {
				c.Endpoints, c.Limiter = endpoints, fakeStorageQuotaLimiter{quota}
				c.Keys = fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 1000}}
			})
			// send reports whether the request changed the endpoint state.
			send := func(
				method, path, body, key string, wantStatus int,
			) (rec *httptest.ResponseRecorder, changed bool) {
				t.Helper()
				before, _ := json.Marshal(endpoints.State, json.Deterministic(true))
				r := newRequest(method, strings.Replace(path, ":id", "ep_one", 1), body,
					"Idempotency-Key", key, "Content-Type", mediaTypeJSON)
				rec = httptest.NewRecorder()
				f.roundTrip(rec, r)
				if rec.Code != wantStatus && (wantStatus != 200 || rec.Code/100 != 2) {
					t.Errorf("%s: %s %s %s: got %d %s, want %d",
						name, method, path, body, rec.Code, rec.Body, wantStatus)
				}
				checkMatchesOpenAPI(t, openAPIDoc(t), f.API, r, body, rec)
				after, _ := json.Marshal(endpoints.State, json.Deterministic(true))
				return rec, string(before) != string(after)
			}

			rec, changed := send(rt.method, rt.path, `{"unheard_of":1}`, "key", 400)
			if changed || !strings.Contains(rec.Body.String(), "#/unheard_of") {
				t.Errorf("%s with an unknown field: got %s, and changed is %v", name, rec.Body, changed)
			}
			if slices.Contains(routesLeavingEndpointUnchanged, name) {
				continue
			}
			send(rt.method, rt.path, validBodies[name], strings.Repeat("k", 256), 400)
			first, changed := send(rt.method, rt.path, validBodies[name], "key", 200)
			if !changed || first.Header().Get("Idempotent-Replayed") != "" {
				t.Errorf("%s: the first request was not applied", name)
			}
			quota.remainingUnits = 0
			retry, changed := send(rt.method, rt.path, " "+cmp.Or(validBodies[name], "{}"), "key", first.Code)
			if changed || retry.Header().Get("Idempotent-Replayed") != "true" ||
				retry.Body.String() != first.Body.String() {
				t.Errorf("%s: the retry returned %v %s, and changed is %v; want a replay of %s",
					name, retry.Header(), retry.Body, changed, first.Body)
			}
			rec, changed = send(http.MethodPost, "/v1/endpoints", `{"url":"https://different.example/"}`, "key", 422)
			if changed || !strings.Contains(rec.Body.String(), "idempotency_mismatch") {
				t.Errorf("%s: a different request with the same key returned %s", name, rec.Body)
			}
		}
	})
}
