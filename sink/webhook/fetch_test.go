package webhook

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"forebay/appliance/testenv/sim"
	"forebay/sink"
)

// TestFetch: a file comes from where messages may go, also after a redirect, and what keeps it away
// says whether to try again.
func TestFetch(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		files := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch r.URL.Path {
			case "/moved":
				http.Redirect(w, r, "/file", http.StatusFound)
			case "/away":
				http.Redirect(w, r, "ftp://a.example/", http.StatusFound)
			case "/file":
				_, _ = io.WriteString(w, "content")
			case "/gone":
				w.WriteHeader(http.StatusNotFound)
			default:
				w.WriteHeader(http.StatusServiceUnavailable)
			}
		}))
		defer files.Close()
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true}})
		for path, want := range map[string]string{"/file": "sent", "/moved": "sent", "/away": "permanent_failure", "/gone": "permanent_failure", "/busy": "temporary_failure"} {
			content, err := c.Fetch(t.Context(), files.URL+path, 7)
			if got := kind(err); got != want || want == "sent" && string(content) != "content" {
				t.Errorf("%s: got %s, %v and %q, want %s", path, got, err, content, want)
			}
		}
		if _, err := c.Fetch(t.Context(), files.URL+"/file", 6); kind(err) != "permanent_failure" || !strings.Contains(sink.AsDeliveryError(err).Text, "larger") {
			t.Errorf("a file that is too large: %v", err)
		}
		if _, err := newChannel(t, Config{Settings: Settings{AllowHTTP: true}}).Fetch(t.Context(), files.URL+"/file", 7); kind(err) != "permanent_failure" {
			t.Errorf("this machine's own address: %v", err)
		}
	})
}
