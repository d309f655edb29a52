package appliance_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/go-json-experiment/json"

	"forebay/appliance/internal/tracking"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
)

func TestSupportLiftsOnlyBounces(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		h := newAdminHarness(t, appliancetest.Start(t, withCapture))
		n, ops, token := h.node, h.OpsHandler(false), h.createToken(t, admin.RoleSupport)
		n.Request("PUT", "/v1/suppressions", "a@example.org,bounce\n"+
			"a@example.org,unsubscribe,,bulk_email\nb@example.org,complaint\n"+
			"c@example.org,unsubscribe\nd@example.org,manual\n+12015550123,unsubscribe,,sms\n",
			"Content-Type", "text/csv")
		id := n.MustSubmit(map[string]any{"channel": "email", "subject": "s", "body": "b",
			"to": "A@example.org", "cc": []string{"b@example.org", "c@example.org"},
			"priority": "critical"})
		checkEntries := func(want string) {
			t.Helper()
			var list admin.ListResponse[tracking.SuppressionView]
			response := adminRequest(ops, "GET /messages/"+id+"/suppressions", "", token...)
			must(t, "decode the entries", json.Unmarshal(response.Body.Bytes(), &list))
			got := ""
			for _, e := range list.Data {
				got += fmt.Sprintf("%.1s %s %v %v;", e.Address, e.Reason, e.Blocks, e.IsRemovable)
			}
			if got != want {
				t.Errorf("got %s, want %s", got, want)
			}
		}
		const lift = "DELETE /accounts/acme/suppressions/"
		for _, entry := range []string{"a@example.org", "a@example.org?scope=bulk_email",
			"B@example.org", "c@example.org?scope=all", "d@example.org", "+12015550123"} {
			if got := adminRequest(ops, lift+entry, "", token...); got.Code != 403 {
				t.Errorf("lift %s: got %d %s, want 403", entry, got.Code, got.Body)
			}
		}
		const kept = "a unsubscribe false false;b complaint true false;c unsubscribe false false;"
		checkEntries("a bounce true true;" + kept)
		adminRequest(ops, lift+"a@example.org?scope=all", "", token...)
		checkEntries(kept)
		adminRequest(ops, lift+"b@example.org", "", h.createToken(t, admin.RoleOperator)...)
		checkEntries("a unsubscribe false false;c unsubscribe false false;")
	})
}

func TestSupportResendsOneMessageOnceWithItsPriority(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		h := newAdminHarness(t, appliancetest.Start(t, withCapture))
		n, ops, token := h.node, h.OpsHandler(false), h.createToken(t, admin.RoleSupport)
		id := n.MustSubmit(map[string]any{"channel": "email", "to": "slow@example.org",
			"subject": "s", "body": "b", "priority": "high"})
		resend := func() string {
			return adminRequest(ops, "POST /messages/"+id+"/resend", "", token...).Body.String()
		}
		if got := resend(); !strings.Contains(got, "not_resendable") {
			t.Errorf("a pending message: got %s", got)
		}
		n.WaitForStatus(id, "sent")
		var resent tracking.ResendOneResponse
		must(t, "decode the response", json.Unmarshal([]byte(resend()), &resent))
		got := n.MustGet("/v1/messages/" + resent.ID.String())
		if !strings.Contains(got, `"priority":"high"`) || !strings.Contains(got, id) {
			t.Errorf("got the copy %s, want priority high", got)
		}
		if got := resend(); got != "{}\n" {
			t.Errorf("the second request: got %s, want no copy", got)
		}
	})
}
