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
	var cancelHangs atomic.Bool
	var hungCount atomic.Int32
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if cancelHangs.Load() && strings.HasSuffix(r.URL.Path, "/cancel") {
			hungCount.Add(1)
			<-r.Context().Done()
			return
		}
		httputil.NewSingleHostReverseProxy(nodeURL).ServeHTTP(w, r)
	}))
	defer proxy.Close()

	// sendCode returns the new message's ID once it has been sent, and its fallback is waiting.
	sendCode := func(user, recipe string) string {
		m, _ := json.Marshal(pairSubmission(0, 3600))
		cmd := exec.CommandContext(t.Context(), "/usr/bin/python3", "-B", "-c",
			recipe+"send_code('"+user+"', "+string(m)+")")
		cmd.Env = []string{"PYTHONPATH=" + clientDir, "FOREBAY_URL=" + proxy.URL, "FOREBAY_KEY=" + n.APIKey}
		out, err := cmd.CombinedOutput()
		must(t, "run the recipe: "+string(out), err)
		appliancetest.WaitUntilDrained(t, n.Admin)
		var page struct {
			Data []struct {
				FallbackOf string `json:"fallback_of"`
			}
		}
		must(t, "list the codes",
			json.Unmarshal([]byte(n.MustGet("/v1/messages?status=scheduled&client_ref=login-"+user)), &page))
		n.WaitForStatus(page.Data[0].FallbackOf, "sent")
		return page.Data[0].FallbackOf
	}
	// A busy machine must not make the cancellations time out that are meant to work.
	patientRecipe := strings.Replace(recipe, "timeout=1)", "timeout=60)", 1)
	ids := []string{sendCode("ann", patientRecipe), sendCode("bob", patientRecipe), sendCode("ann", patientRecipe)}
	cancelHangs.Store(true)
	ids = append(ids, sendCode("bob", recipe))
	for i, want := range []string{"canceled", "scheduled", "scheduled", "scheduled"} {
		if _, fallback := getPair(t, n, ids[i]); fallback.Status != want {
			t.Errorf("the fallback of code %d is %s, want %s", i, fallback.Status, want)
		}
	}
	if ids[3] == ids[1] || hungCount.Load() > 1 {
		t.Errorf("got the codes %v after %d cancellations that hung, want a new one after one", ids, hungCount.Load())
	}
}
