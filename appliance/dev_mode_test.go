package appliance_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
)

// runWithCapture runs test on a node that captures messages, in development mode and outside it.
func runWithCapture(t *testing.T, settings string, test func(*testing.T, *appliancetest.Node, bool)) {
	for _, isDevMode := range []bool{false, true} {
		t.Run(fmt.Sprint("dev=", isDevMode), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				file := appliancetest.NewConfigFile(t, "channels: {capture: true}\n"+settings)
				test(t, appliancetest.StartFromFile(t, file, func(o *appliance.Options) {
					if isDevMode {
						o.Files.DevDataDir = o.Config.DataDir
					}
				}), isDevMode)
			})
		})
	}
}

func TestOnlyAdminsInDevModeSeeTextsInLookups(t *testing.T) {
	t.Parallel()
	runWithCapture(t, "", func(t *testing.T, n *appliancetest.Node, isDevMode bool) {
		id := n.MustSubmit(map[string]any{"channel": "whatsapp", "to": "+0005", "body": "Z1", "ttl_seconds": 60,
			"fallback": map[string]any{"channel": "sms", "to": "+0005", "body": "Z2"}})
		time.Sleep(time.Second)
		h := newAdminHarness(t, n)
		for _, role := range admin.Roles {
			token := h.createToken(t, role.Name)
			for _, request := range []string{"GET /messages?channel=whatsapp", "GET /messages/" + id} {
				got := adminRequest(h.OpsHandler(false), request, "", token...).Body.String()
				for _, text := range []string{`"Z1"`, `"Z2"`} {
					if want := isDevMode && role.Name == admin.RoleAdmin; strings.Contains(got, text) != want {
						t.Errorf("%s by %s: got %s, want %s in it: %v", request, role.Name, got, text, want)
					}
				}
			}
		}
	})
}

func TestOnlyDevModeCapturesForUnknownProviders(t *testing.T) {
	t.Parallel()
	const unassigned = `providers: {chat: {channel: http, url: "https://example.org", body: "{{json .Body}}",
  id_pointer: /id}}`
	runWithCapture(t, unassigned, func(t *testing.T, n *appliancetest.Node, isDevMode bool) {
		for _, tc := range []struct {
			fields             string
			outside, inDevMode int
		}{
			{`"channel":"http","provider":"fcm","to":"dQw4:APA91b"`, 403, 202},
			{`"channel":"http","to":"dQw4:APA91b"`, 422, 202},
			{`"channel":"sms","provider":"twilio","to":"+0001"`, 403, 202},
			{`"channel":"email","provider":"ses","to":"ann@example.org","subject":"s"`, 403, 202},
			{`"channel":"http","provider":"chat","to":"+4915112345678"`, 403, 403},
			{`"channel":"http","to":"+49015112345678"`, 422, 422},
			{`"channel":"sms","to":"015112345678"`, 422, 422},
		} {
			want := map[bool]int{false: tc.outside, true: tc.inDevMode}[isDevMode]
			got, body := n.Request(http.MethodPost, "/v1/messages", `{"body":"b",`+tc.fields+`}`)
			if got != want {
				t.Errorf("%s: got %d %s, want %d", tc.fields, got, body, want)
			} else if got == http.StatusAccepted {
				_, rest, _ := strings.Cut(body, `"id":"`)
				id, _, _ := strings.Cut(rest, `"`)
				n.WaitForStatus(id, "sent")
			}
		}
	})
}
