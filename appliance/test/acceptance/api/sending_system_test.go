//go:build system

package api

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/proxytest"
)

// TestSendingExamples runs the curl commands in sending.md, webhooks.md and email.md that submit a
// message. A proxy rejects each command's request twice before letting it through.
func TestSendingExamples(t *testing.T) {
	t.Parallel()
	testenv.RequireProgram(t, "curl")
	page := acceptance.ReadManualPages(t, "sending.md", "webhooks.md", "email.md")
	curlBlock := regexp.MustCompile("(?s)```bash\n(curl.*?)```")
	blocks := curlBlock.FindAllStringSubmatch(page, -1)
	if len(blocks) < 4 {
		t.Fatalf("the pages have %d examples, want at least 4", len(blocks))
	}
	relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	receiver := appliancetest.NewWebhookReceiver(t)
	n := appliancetest.Start(t, appliancetest.WithWebhooks, acceptance.WithSMTPRelay(relay))
	node, err := url.Parse(n.URL)
	must(t, "parse the URL", err)
	for _, block := range blocks {
		keys := make(chan string, 10) // the Idempotency-Key of each request
		rejections := []int{http.StatusTooManyRequests, http.StatusServiceUnavailable}
		proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			keys <- r.Header.Get("Idempotency-Key")
			if len(keys) > len(rejections) {
				proxytest.NewReverseProxy(node).ServeHTTP(w, r)
				return
			}
			w.Header().Set("Retry-After", "1")
			w.WriteHeader(rejections[len(keys)-1])
		}))
		t.Cleanup(proxy.Close)
		script := strings.ReplaceAll(block[1], "http://127.0.0.1:4000", receiver.URL)
		cmd := exec.CommandContext(t.Context(), "bash", "-c", script)
		cmd.Env = append(os.Environ(), "FOREBAY_URL="+proxy.URL, "FOREBAY_KEY="+n.APIKey)
		out, err := cmd.CombinedOutput()
		if err != nil || !strings.Contains(string(out), `"accepted"`) {
			t.Fatalf("%s: %v\n%s", block[1], err, out)
		}
		if first := <-keys; first == "" || first != <-keys || first != <-keys {
			t.Errorf("%s: the retries do not have the same idempotency key", block[1])
		}
	}
}
