//go:build system

package channels

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// TestRecipeForCodesCancelsOnlyTheRecipientsOldCode runs send_code from the manual.
func TestRecipeForCodesCancelsOnlyTheRecipientsOldCode(t *testing.T) {
	t.Parallel()
	testenv.RequireProgram(t, "python3")
	recipe := regexp.MustCompile("```python\n([^`]*def send_code[^`]*)```").
		FindStringSubmatch(acceptance.ReadManualPages(t, "sending.md"))[1]
	clientDir, err := filepath.Abs("../../../../packaging/clients/python")
	must(t, "find the client", err)
	n := newFallbackVendors(t).start()
	nodeURL, err := url.Parse(n.URL)
	must(t, "parse the node's URL", err)

	// The proxy passes cancellations to onCancel, if that is set.
	var onCancel atomic.Pointer[http.HandlerFunc]
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if handle := onCancel.Load(); handle != nil && strings.HasSuffix(r.URL.Path, "/cancel") {
			(*handle)(w, r)
			return
		}
		httputil.NewSingleHostReverseProxy(nodeURL).ServeHTTP(w, r)
	}))
	defer proxy.Close()

	// sendCode returns the new message's ID once it has been sent, and its fallback is waiting.
	sendCode := func(recipe, previousID string) string {
		t.Helper()
		m, _ := json.Marshal(pairSubmission(0, 3600))
		cmd := exec.CommandContext(t.Context(), "/usr/bin/python3", "-B", "-c",
			recipe+"print(send_code("+string(m)+", '"+previousID+"' or None), end='')")
		cmd.Env = []string{"PYTHONPATH=" + clientDir, "FOREBAY_URL=" + proxy.URL, "FOREBAY_KEY=" + n.APIKey}
		id, err := cmd.CombinedOutput()
		must(t, "run the recipe: "+string(id), err)

		appliancetest.WaitUntilDrained(t, n.Admin)
		n.WaitForStatus(string(id), "sent")
		return string(id)
	}
	checkFallback := func(what, id, want string) {
		t.Helper()
		if _, fallback := getPair(t, n, id); fallback.Status != want {
			t.Errorf("the fallback of %s is %s, want %s", what, fallback.Status, want)
		}
	}

	// A busy machine must not make the cancellations time out that are meant to get a response.
	patientRecipe := strings.Replace(recipe, "timeout=1)", "timeout=60)", 1)
	first, other := sendCode(patientRecipe, ""), sendCode(patientRecipe, "")
	second := sendCode(patientRecipe, first)
	checkFallback("the first code", first, "canceled")
	checkFallback("the second code", second, "scheduled")

	var failedCount atomic.Int32
	onCancel.Store(new(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		failedCount.Add(1)
		w.WriteHeader(http.StatusServiceUnavailable)
	})))
	third := sendCode(patientRecipe, second)
	if count := failedCount.Load(); count != 1 {
		t.Errorf("got %d cancellations that failed, want 1", count)
	}

	// A stalled node runs the cancellation after the client has given up and sent the new code.
	stalled := make(chan string, 1)
	onCancel.Store(new(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		select {
		case stalled <- r.RequestURI:
		default:
		}
		<-r.Context().Done()
	})))
	fourth := sendCode(recipe, third)
	appliancetest.Eventually(t, time.Minute, "the cancellation has arrived", func() bool { return len(stalled) > 0 })
	n.Request(http.MethodPost, <-stalled, "")
	checkFallback("the code before the stall", third, "canceled")
	checkFallback("the code after the stall", fourth, "scheduled")
	checkFallback("another person's code", other, "scheduled")
}
