package webhook

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
)

// Fetch follows redirects, applies the same URL and SSRF rules as Send, and classifies each failure
// as temporary or permanent.
func TestFetchFollowsRedirectsAndClassifiesFailures(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		fileServer := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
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
		defer fileServer.Close()
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}})
		for path, want := range map[string]string{
			"/file": "sent", "/moved": "sent", "/away": "permanent_failure", "/gone": "permanent_failure",
			"/busy": "temporary_failure",
		} {
			content, err := c.Fetch(t.Context(), fileServer.URL+path, 7)
			if got := outcomeName(err); got != want || want == "sent" && string(content) != "content" {
				t.Errorf("%s: got %s, %v and %q, want %s", path, got, err, content, want)
			}
		}
		if _, err := c.Fetch(t.Context(), fileServer.URL+"/file", 6); outcomeName(err) != "permanent_failure" ||
			!strings.Contains(sink.AsDeliveryError(err).Text, "larger") {
			t.Errorf("a file that is too large: %v", err)
		}
		if _, err := newTestChannel(t, Config{Settings: Settings{AllowHTTP: true}}).Fetch(t.Context(),
			fileServer.URL+"/file", 7); outcomeName(err) != "permanent_failure" {
			t.Errorf("loopback address: got %v, want a permanent failure", err)
		}
	})
}

func TestFailedFetchDoesNotQuoteTheURL(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const query = "?signature=SECRET"
		redirects := map[string]string{"/loop": "/loop", "/moved": "/abort", "/invalid": "/%zz",
			"/ftp": "ftp://a.example/", "/private": "http://10.0.0.1/"}
		server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch r.URL.Path {
			case "/abort":
				panic(http.ErrAbortHandler)
			case "/silent":
				<-r.Context().Done()
			default:
				w.Header().Set("Location", redirects[r.URL.Path]+query)
				w.WriteHeader(http.StatusFound)
			}
		}))
		defer server.Close()
		settings := Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}
		c := newTestChannel(t, Config{Settings: settings})
		for _, path := range strings.Fields("abort silent %zz loop moved invalid ftp private") {
			_, err := c.Fetch(t.Context(), server.URL+"/"+path+query, 7)
			cause := sink.AsDeliveryError(err).Cause
			if cause == nil || strings.Contains(err.Error()+cause.Error(), "SECRET") {
				t.Errorf("%s: got %v, want a cause without the URL", path, cause)
			}
		}
	})
}
