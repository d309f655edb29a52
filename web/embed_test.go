package web_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"forebay/web"
)

// TestAssetsHaveSecurityAndCacheHeaders checks each file's content type, Content-Security-Policy
// and ETag, and that no other paths are served.
func TestAssetsHaveSecurityAndCacheHeaders(t *testing.T) {
	s := httptest.NewServer(web.Handler())
	defer s.Close()
	for path, contentType := range map[string]string{
		"/": "text/html; charset=utf-8", "/assets/static/app.js": "text/javascript; charset=utf-8",
		"/assets/static/page.css": "text/css; charset=utf-8", "/assets/static/icon-ok.svg": "image/svg+xml",
	} {
		resp, err := s.Client().Get(s.URL + path)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		policy := resp.Header.Get("Content-Security-Policy")
		if resp.StatusCode != http.StatusOK || resp.Header.Get("Content-Type") != contentType ||
			resp.Header.Get("ETag") == "" ||
			!strings.HasPrefix(policy, "default-src 'none'; script-src 'self'") || strings.Contains(policy, "unsafe") {
			t.Errorf("GET %s: got status %d and headers %v, want 200 with the right content type, "+
				"an ETag and a strict CSP", path, resp.StatusCode, resp.Header)
		}
		conditionalReq, _ := http.NewRequest(http.MethodGet, s.URL+path, nil)
		conditionalReq.Header.Set("If-None-Match", resp.Header.Get("ETag"))
		if resp, err = s.Client().Do(conditionalReq); err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != http.StatusNotModified {
			t.Errorf("conditional GET %s: got status %d, want 304", path, resp.StatusCode)
		}
	}
	for _, path := range []string{"/index.html", "/assets/static/index.html", "/assets/../embed.go", "/assets/"} {
		resp, err := s.Client().Get(s.URL + path)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != http.StatusNotFound {
			t.Errorf("GET %s: got status %d, want 404", path, resp.StatusCode)
		}
	}
}
