package acceptance

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/sink/sinktest"
	"forebay/sink/whatsapp"
)

// graph takes every message, and remembers what its updates return.
type graph struct {
	mu        sync.Mutex // guards what follows
	callbacks []string
}

func (g *graph) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var call struct {
		Callback string `json:"biz_opaque_callback_data"`
	}
	_ = json.NewDecoder(r.Body).Decode(&call)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.callbacks = append(g.callbacks, call.Callback)
	_, _ = io.WriteString(w, fmt.Sprintf(`{"messages":[{"id":"wamid.%d"}]}`, len(g.callbacks)))
}

func (g *graph) latest() (wamid, callback string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return fmt.Sprint("wamid.", len(g.callbacks)), g.callbacks[len(g.callbacks)-1]
}

// TestReportsSpeakForTheirSender: two customers have numbers and app secrets of their own. Whatever one of them signs, in its own
// name or the other's, changes nothing of what the other has sent, also if it comes before that is sent; its own reports count.
func TestReportsSpeakForTheirSender(t *testing.T) {
	t.Parallel()
	stores(t, func(t *testing.T, options ...appliancetest.Option) {
		meta := new(graph)
		server := sim.NewServer(t, meta)
		defer server.Close()
		dir := t.TempDir()
		numbers, senders := map[string]string{"acme": "111", "bob": "222"}, map[string]*config.Provider{}
		for account, number := range numbers {
			secret := filepath.Join(dir, account)
			must(t, "write a secret", os.WriteFile(secret, []byte(account+"-secret\n"), 0o600))
			senders["wa-"+account] = &config.Provider{Channel: "whatsapp", WhatsApp: whatsapp.Settings{BaseURL: server.URL, APIVersion: "v23.0",
				PhoneNumberID: number, AccessTokenFile: secret, AppSecretFile: secret}}
		}
		options = append(options, func(c *config.Config) { c.Providers = senders })
		n := appliancetest.Start(t, options...)
		bob := *n
		bob.APIKey = appliancetest.EnsureAccount(t, n.Admin, "bob", "premium")
		_, err := n.Admin.PatchAccount(t.Context(), "bob", account.Changes{Providers: new("wa-bob")})
		must(t, "give bob his sender", err)

		say := func(by, number, value string) {
			t.Helper()
			body := fmt.Appendf(nil, `{"object":"whatsapp_business_account","entry":[{"changes":[{"value":{"metadata":{"phone_number_id":%q},%s}}]}]}`, number, value)
			if status, text := n.Request("POST", "/hooks/whatsapp", string(body), "X-Hub-Signature-256", sinktest.HubSignature(by+"-secret", body)); status != 200 {
				t.Fatalf("%s says %s of %s: %d %s", by, value, number, status, text)
			}
		}
		failed := func(wamid, callback string, code int) string {
			return fmt.Sprintf(`"statuses":[{"id":%q,"biz_opaque_callback_data":%q,"status":"failed","timestamp":%q,"errors":[{"code":%d}]}]`,
				wamid, callback, strconv.FormatInt(time.Now().Unix(), 10), code)
		}
		stop := fmt.Sprintf(`"user_preferences":[{"wa_id":%q,"value":"stop"}]`, number(1)[1:])
		for _, as := range []string{"111", "222", "", "333"} { // reports for a message that is yet to come
			say("acme", as, failed("wamid.1", "", 131026))
		}
		id := bob.MustSubmit(text(number(1)))
		bob.WaitForStatus(id, "sent")
		wamid, callback := meta.latest()
		for _, as := range []string{"111", "222", "", "333"} {
			for _, name := range [][2]string{{wamid, ""}, {"", id}, {"", callback}, {wamid, callback}, {"222 " + wamid, ""}} {
				say("acme", as, failed(name[0], name[1], 131026))
				say("acme", as, failed(name[0], name[1], 131042)) // would stop the sender, as its payment has failed
			}
			say("acme", as, stop)
		}
		if v := bob.GetMessage(id); v.Status != "sent" || v.ProviderID != wamid {
			t.Errorf("after acme's reports: %+v", v)
		}
		id = bob.MustSubmit(text(number(1)))
		bob.WaitForStatus(id, "sent")

		say("bob", "222", stop)
		bob.WaitForStatus(bob.MustSubmit(text(number(1))), "suppressed")
		for i, byName := range []bool{true, false} { // Meta's, or ours
			to := number(2 + i)
			id := bob.MustSubmit(text(to))
			bob.WaitForStatus(id, "sent")
			wamid, callback = meta.latest()
			if byName {
				callback = ""
			} else {
				wamid = ""
			}
			say("bob", "222", failed(wamid, callback, 131026))
			bob.WaitForStatus(id, "undelivered")
		}
	})
}
