package appliance_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
)

// This test runs on real time, because the SDK opens its own connections.
func TestNodeExportsAttemptsOfTracedMessages(t *testing.T) {
	exports := make(chan string, 10)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/v1/traces":
			body, _ := io.ReadAll(r.Body)
			exports <- string(body)
		case "/private":
			http.Error(w, "private", http.StatusInternalServerError)
		}
	}))
	t.Cleanup(server.Close)
	t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", server.URL)
	t.Setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json")
	t.Setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "1")
	n := appliancetest.Start(t, appliancetest.WithWebhooks)

	const traceID = "0af7651916cd43dd8448eb211c80319c"
	m := map[string]any{"channel": "webhook", "to": server.URL, "body": `"private"`}
	n.WaitForStatus(n.MustSubmit(m), "delivered") // has no trace, and so must have no span
	m["to"], m["traceparent"] = server.URL+"/private", "00-"+traceID+"-b7ad6b7169203331-01"
	id := n.MustSubmit(m)
	select {
	case got := <-exports:
		for _, want := range []string{id, traceID, "send webhook", "acme", "temporary_failure"} {
			if !strings.Contains(strings.ToLower(got), `"`+want+`"`) {
				t.Errorf("the first span lacks %q: %s", want, got)
			}
		}
		if strings.Contains(got, "private") || strings.Contains(got, "127.0.0.1") {
			t.Errorf("the span has the content or the recipient: %s", got)
		}
	case <-time.After(time.Minute):
		t.Fatal("no span was exported")
	}
}
