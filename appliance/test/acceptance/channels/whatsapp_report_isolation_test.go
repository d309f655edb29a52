package channels

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/sink/channel/whatsapp"
)

// fakeGraphAPI is a fake WhatsApp Cloud API that accepts every message. It records each message's
// callback data, which the real API would echo in its status reports.
type fakeGraphAPI struct {
	mu           sync.Mutex // guards callbackData
	callbackData []string
}

func (g *fakeGraphAPI) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var request struct {
		Callback string `json:"biz_opaque_callback_data"`
	}
	_ = json.NewDecoder(r.Body).Decode(&request)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.callbackData = append(g.callbackData, request.Callback)
	_, _ = io.WriteString(w, fmt.Sprintf(`{"messages":[{"id":"wamid.%d"}]}`, len(g.callbackData)))
}

func (g *fakeGraphAPI) lastMessage() (wamid, callbackData string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return fmt.Sprint("wamid.", len(g.callbackData)), g.callbackData[len(g.callbackData)-1]
}

// Two tenants each have their own WhatsApp number and app secret. A status report is WhatsApp's
// notification of what happened to a message. A report signed with one tenant's app secret cannot
// change the other tenant's messages. This holds whichever phone number the report contains, and
// even if the report arrives before the message is sent. Reports about the tenant's own messages do
// take effect.
func TestStatusReportsAffectOnlyTheirOwnProvider(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		graphAPI := new(fakeGraphAPI)
		server := sim.NewServer(t, graphAPI)
		defer server.Close()
		dir := t.TempDir()
		phoneNumberIDs, providerConfigs := map[string]string{"acme": "111", "bob": "222"}, map[string]*config.Provider{}
		for account, number := range phoneNumberIDs {
			secretFile := filepath.Join(dir, account)
			must(t, "write a secret", os.WriteFile(secretFile, []byte(account+"-secret\n"), 0o600))
			providerConfigs["wa-"+account] = &config.Provider{Channel: "whatsapp",
				WhatsApp: whatsapp.Settings{BaseURL: server.URL, APIVersion: "v23.0",
					PhoneNumberID: number, AccessTokenFile: secretFile, AppSecretFile: secretFile,
					ReplyAccount: account}}
		}
		receiver := appliancetest.NewWebhookReceiver(t)
		options = append(options, appliancetest.WithWebhooks, func(c *config.Config) { c.Providers = providerConfigs })
		n := appliancetest.Start(t, options...)
		bobNode := *n
		bobNode.APIKey = appliancetest.EnsureAccount(t, n.Admin, "bob", "premium")
		_, err := n.Admin.PatchAccount(t.Context(), "bob",
			account.FieldChanges{Providers: &[]string{"wa-bob"}, CallbackURL: &receiver.URL})
		must(t, "give bob his provider", err)

		postReport := func(signer, number, value string) {
			t.Helper()
			body := fmt.Appendf(nil,
				`{"object":"whatsapp_business_account",`+
					`"entry":[{"changes":[{"value":{"metadata":{"phone_number_id":%q},%s}}]}]}`, number, value)
			if status, text := n.RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", string(body),
				"X-Hub-Signature-256", fakes.HubSignature(signer+"-secret", body)); status != 200 {
				t.Fatalf("%s posts %s for number %s: got %d %s, want 200", signer, value, number, status, text)
			}
		}
		failureReport := func(providerID, callbackData string, code int) string {
			return fmt.Sprintf(`"statuses":[{"id":%q,"biz_opaque_callback_data":%q,"status":"failed","timestamp":%q,`+
				`"errors":[{"code":%d}]}]`,
				providerID, callbackData, strconv.FormatInt(time.Now().Unix(), 10), code)
		}
		optOut := fmt.Sprintf(`"user_preferences":[{"wa_id":%q,"value":"stop"}]`, acceptance.PhoneNumber(1)[1:])
		// First, post failure reports for the ID "wamid.1" before any message has been sent.
		for _, claimedNumber := range []string{"111", "222", "", "333"} {
			postReport("acme", claimedNumber, failureReport("wamid.1", "", 131026))
		}
		id := bobNode.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(1)))
		bobNode.WaitForStatus(id, "sent")
		providerID, callbackData := graphAPI.lastMessage()
		for _, claimedNumber := range []string{"111", "222", "", "333"} {
			for _, reportIDs := range [][2]string{
				{providerID, ""}, {"", id}, {"", callbackData}, {providerID, callbackData}, {"222 " + providerID, ""},
			} {
				postReport("acme", claimedNumber, failureReport(reportIDs[0], reportIDs[1], 131026))
				// Error 131042 is a payment error. If this forged report were applied, it would
				// stop the provider of the account "bob".
				postReport("acme", claimedNumber, failureReport(reportIDs[0], reportIDs[1], 131042))
			}
			postReport("acme", claimedNumber, optOut)
			postReport("acme", claimedNumber, `"messages":[`+whatsAppText("in.1", "Cancel", providerID)+`]`)
		}
		if v := bobNode.GetMessage(id); v.Status != "sent" || v.ProviderID != providerID {
			t.Errorf("after acme's reports: %+v", v)
		}
		id = bobNode.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(1)))
		bobNode.WaitForStatus(id, "sent")

		repliesToBob := func() int {
			time.Sleep(time.Second)
			return strings.Count(strings.Join(receiver.AcceptedBodies("/"), ""), "reply.received")
		}
		if got := repliesToBob(); got != 0 {
			t.Errorf("bob got %d replies that acme has signed", got)
		}
		if got := n.Metric(`forebay_replies_total{outcome="unassigned"}`); got != 8 {
			t.Errorf("%v replies were counted, want all 8", got)
		}
		postReport("bob", "222", optOut)
		if got := repliesToBob(); got != 1 {
			t.Errorf("bob got %d of his own replies, want 1", got)
		}
		// A status report can identify its message by Meta's message ID or by Forebay's callback
		// data. Test both ways.
		for i, byProviderID := range []bool{true, false} {
			to := acceptance.PhoneNumber(2 + i)
			id := bobNode.MustSubmit(acceptance.WhatsAppSubmission(to))
			bobNode.WaitForStatus(id, "sent")
			providerID, callbackData = graphAPI.lastMessage()
			if byProviderID {
				callbackData = ""
			} else {
				providerID = ""
			}
			postReport("bob", "222", failureReport(providerID, callbackData, 131026))
			bobNode.WaitForStatus(id, "undelivered")
		}
	})
}
