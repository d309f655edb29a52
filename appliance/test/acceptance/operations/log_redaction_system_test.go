//go:build system

package operations

import (
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/delivery"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/appliancetest"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/raftstate/secret"
)

// TestNothingSecretIsLogged runs a node with the most verbose logging while it handles submissions,
// failing deliveries and admin requests. Every message body, address and secret contains the word
// "hush", which must not appear in the log, the audit log or the metrics.
func TestNothingSecretIsLogged(t *testing.T) {
	logs := t.TempDir()
	t.Setenv("FOREBAYTEST_LOGS", logs)
	dir := filepath.Join(t.TempDir(), "data")
	p := appliancetest.StartProcess(t, dir, "FOREBAY_LOG_LEVEL=debug", "FOREBAY_HTTP_ACCESS_LOG=true",
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true", "FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]",
		"FOREBAY_CHANNELS_EMAIL_ENABLED=true", "FOREBAY_CHANNELS_EMAIL_HOST=127.0.0.1", "FOREBAY_CHANNELS_EMAIL_PORT=1",
		"FOREBAY_CHANNELS_EMAIL_FROM=a@example.org", "FOREBAY_HTTP_PUBLIC_URL=https://forebay.example.org")
	c := p.Admin()
	defer c.Close()
	const webhookURL = "http://127.0.0.1:1/hush?token=hush"
	for _, r := range []struct{ method, path, body string }{
		{"POST", "/v1/endpoints",
			`{"url":"` + webhookURL + `","description":"hush","types":["hush"],"headers":{"X-Hush":"hush"}}`},
		{"POST", "/v1/messages", `{"channel":"webhook","to":"` + webhookURL +
			`","body":"hush","metadata":{"hush":"hush"},"client_ref":"hush"}`},
		{"POST", "/v1/messages",
			`{"channel":"email","to":"Hush <hush@example.org>","subject":"hush","body":"hush","html":"hush",` +
				`"callback_url":"` + webhookURL +
				`","cc":["hush2@example.org"],"attachments":[{"filename":"hush","content":"aHVzaA=="}]}`},
		{"POST", "/v1/messages", `{"channel":"hush"}`},
		{"POST", "/v1/messages?hush=hush", `{"hush":"hush"}`},
		{"GET", "/v1/messages?to=hush@example.org&client_ref=hush", ""},
		{"GET", "/v1/messages?hush=1", ""},
		{"POST", "/v1/messages/cancel?client_ref=hush", ""},
		{"PUT", "/v1/suppressions/hush@example.org", ""},
		{"DELETE", "/v1/suppressions/hush@example.org", ""},
		{"POST", "/unsubscribe/hush", ""},
		{"GET", "/problems/hush", ""},
		{"GET", "/hush/hush", ""},
	} {
		code, text := sendRequestToProcess(t, p, p.APIKey, r.method, r.path, "application/json", r.body)
		if code >= http.StatusInternalServerError {
			t.Errorf("%s %s: %d %s", r.method, r.path, code, text)
		}
	}
	url := "http://127.0.0.1:1/hush"
	_, err := c.PatchAccount(t.Context(), "acme", account.FieldChanges{CallbackURL: &url})
	must(t, "set a callback URL", err)
	endpoints, err := c.Endpoints(t.Context(), "acme")
	must(t, "list endpoints", err)
	change := httpapi.PatchEndpointRequest{
		URL: new(secret.URL(url)), Headers: map[string]*secret.Text{"X-Hush": new(secret.Text(url))},
	}
	_, err = admin.Call[any](t.Context(), c.Client, "PATCH /endpoints/"+endpoints[0].ID, change)
	must(t, "change an endpoint", err)
	for request, body := range map[string]any{"DELETE /accounts/acme/suppressions/hush@example.org": nil,
		"POST /exports":                     erasure.DataSubject{To: "hush@example.org"},
		"POST /erasures":                    erasure.DataSubject{To: "hush@example.org"},
		"POST /providers/email/test":        delivery.ProviderTestRequest{To: "hush@example.org"},
		"GET /messages?to=hush@example.org": nil,
		"GET /hush":                         nil, "POST /hush/hush": nil} {
		_, err = admin.Call[any](t.Context(), c.Client, request, body)
		// An error does not fail the test. Some of these requests are meant to fail, so that the
		// node's log also contains failed requests.
		t.Logf("%s: %v", request, err)
	}
	appliancetest.Eventually(t, time.Minute, "a delivery fails", func() bool {
		_, text := sendRequestToProcess(t, p, p.APIKey, "GET", "/v1/messages?channel=webhook", "", "")
		return strings.Contains(text, `"outcome":`) || strings.Contains(text, `"hold_reason"`)
	})
	resp, err := p.Client.Get(p.OpsURL + "/metrics")
	must(t, "read the metrics", err)
	defer resp.Body.Close()
	var metrics strings.Builder
	_, err = io.Copy(&metrics, resp.Body)
	must(t, "read the metrics", err)
	p.Kill()
	outputsBySource := map[string]string{"metrics": metrics.String()}
	files, err := filepath.Glob(logs + "/*")
	must(t, "find the log", err)
	for _, file := range append(files, filepath.Join(dir, "audit.jsonl")) {
		text, err := os.ReadFile(file)
		must(t, "read "+file, err)
		outputsBySource[filepath.Base(file)] = string(text)
	}
	for name, text := range outputsBySource {
		if len(text) < 1000 {
			t.Errorf("%s has only %q", name, text)
		}
		for _, line := range regexp.MustCompile(`(?i).*hush.*`).FindAllString(text, 10) {
			t.Errorf("%s: %s", name, line)
		}
	}
}

// sendRequestToProcess sends a request with the API key to the process, and returns the response's
// status code and body.
func sendRequestToProcess(
	t *testing.T, p *appliancetest.Process, key, method, path, contentType, body string,
) (code int, text string) {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), method, p.URL+path, strings.NewReader(body))
	must(t, "make a request", err)
	r.Header.Set("Authorization", "Bearer "+key)
	r.Header.Set("Content-Type", contentType)
	resp, err := p.Client.Do(r)
	must(t, method+" "+path, err)
	defer resp.Body.Close()
	respBody, err := io.ReadAll(resp.Body)
	must(t, "read the response", err)
	return resp.StatusCode, string(respBody)
}
