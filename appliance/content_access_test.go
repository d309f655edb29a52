package appliance_test

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
)

func withCapture(c *config.Config) { c.Channels.CaptureOnly = true }

// TestOnlyAdminRoleReadsContent looks for a login code in the response of every operation that
// reads. The provider and the webhook receiver echo the code in their errors.
func TestOnlyAdminRoleReadsContent(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		const code = "Z493817"
		echo := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			w.WriteHeader(http.StatusUnauthorized)
			fmt.Fprintf(w, `{"error":{"code":190,"message":%q}}`, body[max(0, len(body)-200):])
		}))
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(tokenFile, []byte("hunter2"), 0o600))
		n := appliancetest.Start(t, withCapture, appliancetest.WithWebhooks, func(c *config.Config) {
			w := &c.Channels.WhatsApp
			w.Enabled, w.BaseURL, w.PhoneNumberID = true, echo.URL, "1"
			w.AccessTokenFile, w.AccessToken = tokenFile, "hunter2"
			w.AppSecretFile = tokenFile
		})
		n.AddEndpoint(echo.URL)
		for _, fields := range []map[string]any{
			{"channel": "email", "to": "ann@example.org", "subject": code, "body": code,
				"ttl_seconds": 600, "callback_url": echo.URL},
			{"channel": "webhook", "type": "code.created", "body": code},
			{"channel": "whatsapp", "to": "+4915112345670", "template": map[string]any{
				"name": "login", "language": "en", "parameters": []string{code}}},
		} {
			n.MustSubmit(fields)
		}
		time.Sleep(10 * time.Second)
		ids, err := n.Admin.MessageIDs(t.Context(), appliancetest.MessageQuery{})
		must(t, "list the messages", err)

		bodyByRequest := map[string]string{"POST /exports": `{"account":"acme"}`}
		for _, op := range operationsCallableByOperators() {
			for _, id := range ids {
				if strings.HasPrefix(op.Route, "GET ") {
					route := strings.NewReplacer(":message", id, ":provider", "whatsapp")
					bodyByRequest[fillRouteParams(route.Replace(op.Route), "acme")] = ""
				}
			}
		}
		h := newAdminHarness(t, n)
		for _, role := range admin.Roles {
			if role.Name == admin.RoleAdmin {
				continue
			}
			ops, token := h.OpsHandler(false), h.createToken(t, role.Name)
			for request, body := range bodyByRequest {
				got := adminRequest(ops, request, body, token...).Body.String()
				if strings.Contains(got, code) {
					t.Errorf("%s reads the code with %s", role.Name, request)
				}
			}
			got := adminRequest(ops, "GET /messages?contains="+code, "", token...).Body.String()
			if strings.Contains(got, "accepted_at") {
				t.Errorf("a search confirms the code to %s: %s", role.Name, got)
			}
		}
		for channel, echoed := range map[string]string{"webhook": code, "whatsapp": `\"…\"`} {
			got := adminRequest(h.SocketHandler(), "GET /messages?channel="+channel, "").Body
			if !strings.Contains(got.String(), echoed) {
				t.Errorf("admin does not see the echo on the channel %s: %s", channel, got)
			}
		}
	})
}
