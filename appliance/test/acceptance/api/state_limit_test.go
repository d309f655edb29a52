package api

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi"
)

// A platform's customers create large endpoints until the cluster is full. Messages and deletions
// must keep working, also after a restart, and the operator must get an alert.
func TestFullClusterRejectsEndpointsAndAcceptsMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		s := newMultiTenantFixture(t, func(c *config.Config) { c.RateLimiting.StateBytes = 1 * config.MiB })
		request := func(customer, method, path, body string) (status int, response httpapi.EndpointView) {
			req, err := http.NewRequest(method, s.url+path, strings.NewReader(body))
			must(t, "make a request", err)
			req.Header = http.Header{"Authorization": {"Bearer " + s.apiKey}, "Content-Type": {"application/json"},
				"Forebay-Account": {customer}, "Forebay-Plan": {"basic"}}
			resp, err := s.client.Do(req)
			must(t, "send a request", err)
			defer resp.Body.Close()
			_ = json.NewDecoder(resp.Body).Decode(&response) // only a 201 response holds an endpoint
			return resp.StatusCode, response
		}
		var headers []string
		for i := range 700 {
			headers = append(headers, fmt.Sprintf(`"X%d":"v"`, i))
		}
		var created []string
		createUntilRejected := func(customer string, want int) {
			t.Helper()
			for range 100 {
				body := fmt.Sprintf(`{"url":"%s/%d","headers":{%s}}`,
					s.receiverServer.URL, len(created), strings.Join(headers, ","))
				status, e := request(customer, "POST", "/v1/endpoints", body)
				if status == want {
					return
				}
				if status != http.StatusCreated {
					t.Fatalf("%s: got %d, want %d", customer, status, want)
				}
				created = append(created, e.ID)
			}
			t.Fatalf("%s: no endpoint was rejected", customer)
		}
		createUntilRejected("customer-1", http.StatusForbidden)
		createUntilRejected("customer-2", http.StatusInsufficientStorage)

		s.node = s.node.Restart()
		createUntilRejected("customer-2", http.StatusInsufficientStorage)
		appliancetest.Eventually(t, time.Minute, "the alert fires", func() bool {
			return acceptance.IsAlertFiring(s.node.Admin, "cluster_full")
		})
		for _, customer := range []string{"customer-1", "customer-new"} {
			if status, _ := request(customer, "POST", "/v1/messages",
				`{"channel":"archive","body":"x"}`); status != http.StatusAccepted {
				t.Errorf("a message of %s: got %d, want 202", customer, status)
			}
		}
		for i := 0; ; i++ { // new accounts use up the reserve
			status, _ := request(fmt.Sprint("customer-extra", i), "GET", "/v1/endpoints", "")
			if status == http.StatusInsufficientStorage {
				break
			}
			if status != http.StatusOK || i > 1000 {
				t.Fatalf("new account %d: got %d, want 200 and finally 507", i, status)
			}
		}
		for _, id := range created[:7] {
			if status, _ := request("customer-1", "DELETE", "/v1/endpoints/"+id, ""); status != http.StatusNoContent {
				t.Errorf("delete an endpoint: got %d, want 204", status)
			}
		}
		appliancetest.Eventually(t, 5*time.Minute, "the alert clears", func() bool {
			return !acceptance.IsAlertFiring(s.node.Admin, "cluster_full")
		})
	})
}
