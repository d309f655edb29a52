package channels

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/openapitest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi"
)

func postSMSReply(n *appliancetest.Node, replyURL, text string) (status int) {
	return acceptance.PostForm(n, replyURL,
		url.Values{"MessageSid": {"SM" + rand.Text()}, "From": {acceptance.Patient}, "Body": {text}})
}

func postToNumber(n *appliancetest.Node, appSecret, number, field, update string) (status int) {
	body := fmt.Sprintf(`{"object":"whatsapp_business_account","entry":[{"changes":[{"field":"messages",
		"value":{"metadata":{"phone_number_id":%q},%q:[%s]}}]}]}`, number, field, update)
	status, _ = n.RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", body,
		"X-Hub-Signature-256", fakes.HubSignature(appSecret, []byte(body)))
	return status
}

func forEachTenantProvider(
	t *testing.T, test func(t *testing.T, f *acceptance.TenantFixture, n *appliancetest.Node, provider string),
) {
	for _, provider := range []string{"wa", "sms"} {
		t.Run(provider, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				f := acceptance.NewTenantFixture(t)
				test(t, f, appliancetest.Start(t, f.Configure), provider)
			})
		})
	}
}

func TestRevokedTokenHoldsOnlyItsAccountsMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	forEachTenantProvider(t, func(t *testing.T, f *acceptance.TenantFixture, n *appliancetest.Node, provider string) {
		ann, bob := f.AddTenant(n, "ann", provider), f.AddTenant(n, "bob", provider)
		ann.Set(provider, "1")
		bob.Set(provider, "2")
		bob.WaitForStatus(bob.Send(provider, 1)[0], "sent")
		seriesBefore := strings.Count(n.ScrapeMetrics(), `name="`+provider)

		f.Vendor.SetStatus("TOKEN-1", http.StatusUnauthorized)
		waiting, others := ann.Send(provider, 20), bob.Send(provider, 5)
		time.Sleep(5 * time.Second)
		ann.Want("queued", waiting...)
		bob.Want("sent", others...)
		if got := len(f.Vendor.RequestsWith("TOKEN-1")); got != 1 {
			t.Errorf("the revoked token was used %d times, want once", got)
		}
		v := ann.Call("GET", provider, "", 200)
		if v.State != "failing" || v.Error.Code != "channel_auth" || !strings.Contains(v.Error.Message, "401") {
			t.Errorf("got %+v with %+v", v, v.Error)
		}
		if v := bob.Call("GET", provider, "", 200); v.State != "healthy" {
			t.Errorf("the neighbor got %+v", v)
		}

		time.Sleep(12 * time.Minute)
		ann.WantNoAlerts()
		metrics := n.ScrapeMetrics()
		if got := strings.Count(metrics, `name="`+provider); got != seriesBefore ||
			strings.Contains(metrics, provider+":") ||
			n.Metric(`forebay_breaker_state{name="`+provider+`"}`) != 0 {
			t.Errorf("an account's breaker shows in the metrics: %d series, %d before", got, seriesBefore)
		}
		notices := ann.Callbacks("provider.failing")
		if len(notices) != 1 || strings.Contains(notices[0], "TOKEN-") || strings.Contains(notices[0], "reply_url") ||
			len(bob.Callbacks("provider.failing")) > 0 {
			t.Fatalf("got %q, want one callback without secrets, to the one account", notices)
		}
		doc := openapitest.MustLoadStrict(t, n.MustGet("/openapi.yaml"))
		var event any
		must(t, "decode the callback", json.Unmarshal([]byte(notices[0]), &event))
		must(t, "validate the callback", doc.Components.Schemas["ProviderEvent"].Value.VisitJSON(event))

		if v := ann.Set(provider, "3"); v.State != "healthy" {
			t.Errorf("after new settings, got %+v", v)
		}
		time.Sleep(time.Second)
		ann.Want("sent", waiting...)
		if got := f.Vendor.RequestsWith("TOKEN-3"); len(got) != 20 || got[0].From != "3" {
			t.Errorf("the new settings were used for %+v", got)
		}
		if notices = ann.Callbacks("provider.recovered"); len(notices) != 1 {
			t.Fatalf("got %q, want one callback about the recovery", notices)
		}
		must(t, "decode the callback", json.Unmarshal([]byte(notices[0]), &event))
		must(t, "validate the callback", doc.Components.Schemas["ProviderEvent"].Value.VisitJSON(event))
	})
}

// An account's messages must never be sent from another number than the one it had at the time.
func TestAcceptedMessageKeepsItsProvider(t *testing.T) {
	testenv.SkipIfShort(t)
	forEachTenantProvider(t, func(t *testing.T, f *acceptance.TenantFixture, n *appliancetest.Node, provider string) {
		ann := f.AddTenant(n, "ann", provider, "plain", "ours")
		fields := map[string]any{"channel": f.Providers[provider].Channel, "to": acceptance.Patient, "body": "Hello",
			"send_at": time.Now().Add(time.Minute).Format(time.RFC3339)}
		named := fmt.Sprintf(`{"channel":%q,"provider":%q,"to":%q,"body":"Hello"}`,
			fields["channel"], provider, acceptance.Patient)
		if status, r := ann.Submit(named); status != http.StatusForbidden {
			t.Errorf("naming a provider without settings: got %d %+v", status, r)
		}
		beforeSettings := ann.MustSubmit(fields)
		ann.Set(provider, "1")
		f.Vendor.SetStatus("TOKEN-1", http.StatusUnauthorized)
		scheduled, waiting := ann.MustSubmit(fields), ann.Send(provider, 3)
		time.Sleep(time.Second)
		ann.Call("DELETE", provider, "", 204)
		ann.Call("DELETE", provider, "", 204)
		time.Sleep(time.Second)
		ann.Want("failed provider_removed", waiting...)
		time.Sleep(time.Minute)
		ann.Want("failed provider_removed", scheduled)
		ann.Want("sent", beforeSettings)
		if got := f.Vendor.RequestsWith(acceptance.ReplySecret); len(got) != 1 {
			t.Errorf("the operator's credentials sent %+v, want one message", got)
		}
		if v := ann.Call("GET", provider, "", 200); v.State != "unset" || v.From+v.PhoneNumberID+v.ReplyURL != "" {
			t.Errorf("after DELETE, got %+v", v)
		}
	})
}

func TestProviderLimitsApplyToEachAccount(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure)
		ann, bob := f.AddTenant(n, "ann", "slow"), f.AddTenant(n, "bob", "slow")
		ann.Set("slow", "1")
		bob.Set("slow", "2")
		ann.Send("slow", 11)
		bob.Send("slow", 11)
		time.Sleep(6 * time.Second)
		for _, token := range []string{"TOKEN-1", "TOKEN-2"} {
			r := f.Vendor.RequestsWith(token)
			if len(r) != 11 || r[10].At.Sub(r[0].At).Round(100*time.Millisecond) != 5*time.Second {
				t.Fatalf("%s: got %+v, want 11 requests at 2 a second", token, r)
			}
		}

		// A full queue, a rate limit, an outage and a hung vendor each concern one number.
		bob = f.AddTenant(n, "bob", "sms")
		bob.Set("sms", "2")
		for i, status := range []int{400, 429, 503, -1} {
			number := fmt.Sprint(10 + i)
			troubled := f.AddTenant(n, "troubled"+number, "sms")
			troubled.Set("sms", number)
			f.Vendor.SetStatus("TOKEN-"+number, status)
			troubled.Send("sms", 40)
			for range 20 {
				id := bob.Send("sms", 1)
				time.Sleep(250 * time.Millisecond)
				bob.Want("sent", id...)
			}
			// After a 429, each message still gets its first attempt, and the rate then falls.
			if got := len(f.Vendor.RequestsWith("TOKEN-" + number)); status != 429 && got > 10 {
				t.Errorf("status %d: %d requests in 5 s", status, got)
			}
		}
	})
}

// No account can fix an outage, or the operator's token.
func TestOperatorIsAlertedIfProviderFailsForAllAccounts(t *testing.T) {
	testenv.SkipIfShort(t)
	for provider, status := range map[string]int{"sms": 503, "shared": 401} {
		t.Run(provider, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				f := acceptance.NewTenantFixture(t)
				n := appliancetest.Start(t, f.Configure)
				platform := *n
				platform.APIKey = acceptance.CreatePlatform(t, n, "clinic", f.Receiver.URL).Secret
				for _, number := range map[string][]string{"sms": {"1", "2"}, "shared": {"1"}}[provider] {
					c := f.AddTenant(n, "clinic"+number, provider)
					if provider == "sms" {
						c.Set(provider, number)
					} else {
						acceptance.TenantClient{Node: &platform, Fixture: f, Name: ""}.Call("PUT", provider,
							`{"from":"`+number+`"}`, 200,
							"Forebay-Account", c.Name)
					}
					f.Vendor.SetStatus("TOKEN-"+number, status)
					f.Vendor.SetStatus(acceptance.ReplySecret, status)
					c.Send(provider, 5)
				}
				time.Sleep(55 * time.Second)
				s, err := n.Admin.Status(t.Context())
				must(t, "read the status", err)
				if got := fmt.Sprintf("%+v", s.Alerts); !strings.Contains(got, "messages_rejected") {
					t.Errorf("got the alerts %s", got)
				}
				notices := acceptance.TenantClient{Node: n, Fixture: f, Name: "clinic1"}.Callbacks("provider.failing")
				if len(notices) != 1 || strings.Contains(notices[0], "responded") {
					t.Errorf("got %q, want one callback without the response to the operator", notices)
				}
			})
		})
	}
}

func TestProviderSettingsAreValidated(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure)
		ann := f.AddTenant(n, "ann", "wa", "sms", "bot", "shared", "plain")
		ann.Set("sms", "1")
		f.Vendor.SetStatus("TOKEN-5", http.StatusServiceUnavailable)
		for _, c := range []struct {
			provider, body string
			status         int
		}{
			{"sms", `{"username":"u","from":"f"}`, 422},
			{"sms", `{"username":"u","from":"f","token":"t","access_token":"t"}`, 422},
			{"sms", `{"username":"u","from":"f","token":"t","url":"https://example.org"}`, 400},
			{"sms", `{"username":"u","from":"f","token":"t\r\nX-Admin: 1"}`, 422},
			{"sms", `{"username":"u","from":"f\n","token":"t"}`, 422},
			{"sms", `{"username":"u","from":7,"token":"t"}`, 400},
			{"sms", `{"username":"u","from":"f","token":"fb_enc_00000000_stolen"}`, 422},
			{"sms", `{"username":"u","from":"f","token":"` + strings.Repeat("t", 2049) + `"}`, 422},
			{"bot", `{"username":"u","from":"f","token":"1/deleteWebhook?"}`, 422}, // not escaped in the URL
			{"bot", `{"username":"a&b","from":"c&d","token":"123:Ab-c_d"}`, 200},
			{"wa", `{"phone_number_id":"me/accounts","access_token":"t"}`, 422},
			{"wa", acceptance.TenantSettings("wa", "01"), 422},
			{"wa", acceptance.TenantSettings("wa", "5"), 503},
			{"shared", `{"from":"+4930123456"}`, 403},
			{"plain", `{}`, 404},
			{"slow", acceptance.TenantSettings("slow", "1"), 404},
		} {
			ann.Call("PUT", c.provider, c.body, c.status)
		}
		f.Vendor.SetStatus("TOKEN-5", http.StatusUnauthorized)
		if _, text := ann.Request("PUT", "/v1/providers/wa",
			acceptance.TenantSettings("wa", "5")); !strings.Contains(text, "#/access_token") {
			t.Errorf("an invalid token got %s", text)
		}
		if v := ann.Call("GET", "sms", "", 200); v.From != "1" || v.Username != "AC1" {
			t.Errorf("rejected requests have changed the settings to %+v", v)
		}
		var list struct{ Data []httpapi.ProviderView }
		must(t, "decode the list", json.Unmarshal([]byte(ann.MustGet("/v1/providers")), &list))
		var got []string
		for _, v := range list.Data {
			got = append(got, v.Name+" "+v.State+v.ReplyURL)
		}
		if want := []string{"bot healthy", "shared unset", "sms healthy", "wa unset"}; !slices.Equal(got, want) {
			t.Errorf("got the providers %q, want %q", got, want)
		}
		if _, err := n.Admin.TestProvider(t.Context(), "sms", acceptance.Patient); err == nil {
			t.Error("a provider without credentials was tested")
		}
	})
}

func TestAccountTokenIsEncryptedAndSurvivesKeyRotation(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f, oldKey, newKey := acceptance.NewTenantFixture(t), acceptance.NewKeyFile(t), acceptance.NewKeyFile(t)
		n := appliancetest.Start(t, f.Configure)
		ann := f.AddTenant(n, "ann", "sms")
		replyURL := ann.Set("sms", "1").ReplyURL
		if !bytes.Contains(acceptance.BackUpRaftState(t, n), []byte("TOKEN-1")) {
			t.Fatal("the search does not find a token that is not encrypted")
		}
		for _, keys := range [][]string{{oldKey}, {newKey, oldKey}, {newKey}} {
			must(t, "stop", n.Stop())
			c := n.StartupConfig()
			c.Encryption.KeyFiles = keys
			n = appliancetest.StartWithConfig(t, c)
			ann = ann.Through(n)
			ann.WaitForStatus(ann.Send("sms", 1)[0], "sent")
			_, err := acceptance.Reencrypt(t, n, cluster.ReencryptRequest{})
			must(t, "re-encrypt", err)
		}
		if got := ann.Call("GET", "sms", "", 200).ReplyURL; got != replyURL {
			t.Errorf("re-encryption has changed the reply URL from %s to %s", replyURL, got)
		}
		ann.Set("sms", "2")
		if found := acceptance.FindOnDisk(t, n, "TOKEN-"); len(found) > 0 {
			t.Errorf("a token is in clear text in %q", found)
		}
	})
}

func TestStopAtOwnNumberNeedsNoEarlierMessage(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := acceptance.NewTenantFixture(t)
		ann := f.AddTenant(appliancetest.Start(t, append(options, f.Configure)...), "ann", "sms")
		replyURL := ann.Set("sms", "1").ReplyURL
		reminder := ann.MustSubmit(map[string]any{"channel": "http", "to": acceptance.Patient, "body": "Hello",
			"send_at": time.Now().Add(5 * time.Second).Format(time.RFC3339)})
		postSMSReply(ann.Node, replyURL, "STOP")
		time.Sleep(5 * time.Second)
		ann.WaitForStatus(reminder, "suppressed")
	})
}

func TestNumberMovesOnceItsOwnerCannotUseIt(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure)
		agency, clinic := f.AddTenant(n, "agency", "wa", "sms"), f.AddTenant(n, "clinic", "wa")
		claim := fmt.Sprintf(`{"phone_number_id":"1","access_token":%q}`, acceptance.ReplySecret) // reads any number
		agency.Set("wa", "1")
		clinic.Call("PUT", "wa", claim, 422)
		f.Vendor.SetStatus("TOKEN-1", http.StatusServiceUnavailable)
		clinic.Call("PUT", "wa", claim, 422)
		f.Vendor.SetStatus("TOKEN-1", http.StatusUnauthorized)
		clinic.Call("PUT", "wa", claim, 200)
		postToNumber(n, acceptance.ReplySecret, "1", "messages", whatsAppText("in.1", "Hello", ""))
		clinic.WantReplies("Hello")

		// The operator takes the providers from an account whose token still works.
		agency.Set("wa", "2")
		replyURL := agency.Set("sms", "3").ReplyURL
		agency = f.AddTenant(n, "agency")
		postToNumber(n, acceptance.ReplySecret, "2", "messages", whatsAppText("in.2", "Too late", ""))
		if status := postSMSReply(n, replyURL, "Too late"); status != http.StatusForbidden {
			t.Errorf("the reply URL of a withdrawn provider got %d", status)
		}
		agency.WantReplies()
		clinic.Set("wa", "2")
		agency.Call("PUT", "sms", acceptance.TenantSettings("sms", "3"), 403)
		agency.Call("DELETE", "sms", "", 204)
		agency.Call("GET", "sms", "", 404)
	})
}

// Twilio rejects a sender that is not the account's with an error that may concern one message.
func TestAccountIsNotifiedIfAllItsMessagesAreRejected(t *testing.T) {
	testenv.SkipIfShort(t)
	forEachTenantProvider(t, func(t *testing.T, f *acceptance.TenantFixture, n *appliancetest.Node, provider string) {
		ann := f.AddTenant(n, "ann", provider)
		ann.Set(provider, "1")
		f.Vendor.SetStatus("TOKEN-1", http.StatusForbidden)
		ann.Send(provider, 9)
		time.Sleep(40 * time.Second)
		if got := ann.Callbacks("provider.failing"); len(got) > 0 {
			t.Errorf("nine rejections caused %q", got)
		}
		ann.Send(provider, 1)
		time.Sleep(2 * time.Minute)
		if got := ann.Callbacks("provider.failing"); len(got) != 1 || !strings.Contains(got[0], "messages_rejected") {
			t.Errorf("got %q, want one callback", got)
		}
		ann.WantNoAlerts()
	})
}

// One node sends, another gets the reports, and the third is idle. Two numbers are unregistered.
func TestAccountIsToldOnceThatItsNumberFailsAndOnceThatItHasRecovered(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		c := appliancetest.StartCluster(t, 3, f.Configure, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		ann, bob, eve := f.AddTenant(c.Nodes[1], "ann", "sms"), f.AddTenant(c.Nodes[1], "bob", "sms"),
			f.AddTenant(c.Nodes[1], "eve", "sms")
		ann.Set("sms", "1")
		bob.Set("sms", "2")
		eve.Set("sms", "3")
		// send submits count messages, and reports that the given number of them have failed.
		send := func(tenant acceptance.TenantClient, token string, count, failures int) {
			before := len(f.Vendor.RequestsWith(token))
			for _, id := range tenant.Send("sms", count) {
				tenant.WaitForStatus(id, "sent")
			}
			for _, r := range f.Vendor.RequestsWith(token)[before:][:failures] {
				acceptance.PostForm(c.Nodes[2], r.Reference,
					url.Values{"MessageStatus": {"undelivered"}, "ErrorCode": {"30034"}})
			}
		}
		check := func(tenant acceptance.TenantClient, state string, failing, recovered int) {
			t.Helper()
			got := [2]int{len(tenant.Callbacks("provider.failing")), len(tenant.Callbacks("provider.recovered"))}
			for _, n := range c.Nodes {
				v := tenant.Through(n).Call("GET", "sms", "", 200)
				if v.State != state || got != [2]int{failing, recovered} ||
					state == "failing" && !strings.Contains(v.Error.Message, "30034") {
					t.Fatalf("%s: got %+v and %v callbacks, want %s, %d and %d",
						tenant.Name, v, got, state, failing, recovered)
				}
				tenant.Through(n).WantNoAlerts()
			}
		}
		send(ann, "TOKEN-1", 10, 10)
		send(eve, "TOKEN-3", 10, 10)
		send(bob, "TOKEN-2", 21, 10) // the second node sees only failures
		time.Sleep(35 * time.Second)
		check(ann, "failing", 1, 0)
		check(bob, "healthy", 0, 0)
		send(ann, "TOKEN-1", 11, 0)
		time.Sleep(35 * time.Second)
		check(ann, "healthy", 1, 1)
		check(eve, "failing", 1, 0)
		send(ann, "TOKEN-1", 22, 22)
		time.Sleep(35 * time.Second)
		check(ann, "failing", 2, 1)
		send(ann, "TOKEN-1", 33, 0) // too soon for another recovery
		time.Sleep(35 * time.Second)
		check(ann, "failing", 2, 1)
	})
}

func TestAccountIsToldIfItsMessagesExpireAndTheStateSurvivesARestart(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure)
		ann := f.AddTenant(n, "ann", "slow")
		ann.Set("slow", "1")
		for range 30 {
			ann.MustSubmit(map[string]any{
				"channel": "http", "to": acceptance.Patient, "body": "Hello", "ttl_seconds": 1,
			})
		}
		time.Sleep(50 * time.Second)
		must(t, "stop", n.Stop())
		ann = ann.Through(appliancetest.StartWithConfig(t, n.StartupConfig()))
		if v := ann.Call("GET", "slow", "", 200); v.State != "failing" ||
			!strings.Contains(v.Error.Message, "expired") {
			t.Errorf("got %+v with %+v", v, v.Error)
		}
		ann.Send("slow", 1)
		time.Sleep(35 * time.Second)
		if failing, recovered := ann.Callbacks("provider.failing"),
			ann.Callbacks("provider.recovered"); len(failing) != 1 || len(recovered) != 1 {
			t.Errorf("got %q and %q, want one of each", failing, recovered)
		}
	})
}

func TestWaitingMessagesWhenOperatorChangesWhoseCredentialsApply(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure)
		ann, bob, eve := f.AddTenant(n, "ann", "sms"), f.AddTenant(n, "bob", "plain"), f.AddTenant(n, "eve", "plain")
		ann.Set("sms", "1")
		later := func(c acceptance.TenantClient, minutes time.Duration) string {
			return c.MustSubmit(map[string]any{"channel": "http", "to": acceptance.Patient, "body": "Hello",
				"send_at": time.Now().Add(minutes * time.Minute).Format(time.RFC3339)})
		}
		annID, eveID, bobID := later(ann, 1), later(eve, 1), later(bob, 2)
		time.Sleep(time.Second)
		must(t, "stop", n.Stop())
		c := n.StartupConfig()
		c.Providers = map[string]*config.Provider{"sms": f.Providers["plain"], "plain": f.Providers["sms"]}
		n = appliancetest.StartWithConfig(t, c)
		ann, bob, eve = ann.Through(n), bob.Through(n), eve.Through(n)
		bob.Set("plain", "2")
		eve.Set("plain", "6")
		f.Vendor.SetStatus("TOKEN-6", http.StatusUnauthorized)
		time.Sleep(125 * time.Second)
		ann.Want("queued", annID)
		eve.Want("queued", eveID)
		bob.Want("sent", bobID)
		if got := f.Vendor.RequestsWith(acceptance.ReplySecret); len(got) > 0 {
			t.Errorf("the operator's credentials sent %+v", got)
		}
		if v := eve.Call("GET", "plain", "", 200); v.State != "failing" {
			t.Errorf("eve's token has not opened her own breaker: %+v", v)
		}
		ann.Call("DELETE", "sms", "", 204)
	})
}

// Eve has her own number and credentials, and sees everything that her own vendor account shows.
func TestHostileTenantGetsNothingOfAnothersNumber(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f, pg := acceptance.NewTenantFixture(t), pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, f.Configure, appliancetest.WithPostgres(pg.URL()))
		ann := f.AddTenant(c.Nodes[1], "ann", "wa", "sms")
		eve := f.AddTenant(c.Nodes[2], "eve", "wa", "sms", "shared")
		hooks := c.Nodes[3]
		ann.Set("wa", "1")
		eve.Set("wa", "6")
		annURL, eveURL := ann.Set("sms", "11").ReplyURL, eve.Set("sms", "66").ReplyURL

		// Another's number: with her own token, with a leaked one, and the operator's.
		eve.Call("PUT", "wa", `{"phone_number_id":"1","access_token":"TOKEN-6"}`, 422)
		eve.Call("PUT", "wa", `{"phone_number_id":"7","access_token":"TOKEN-6"}`, 422)
		eve.Call("PUT", "wa", acceptance.TenantSettings("wa", "1"), 422)
		eve.Call("PUT", "wa", acceptance.TenantSettings("wa", "9"), 422)
		eve.Call("PUT", "shared", `{"from":"11"}`, 403)
		eve.Call("GET", "sms", "", 403, "Forebay-Account", "ann")

		annWhatsApp, annSMS, eveSMS := ann.Send("wa", 1)[0], ann.Send("sms", 1)[0], eve.Send("sms", 1)[0]
		eveWhatsApp := eve.Send("wa", 1)[0]
		for _, id := range []string{annWhatsApp, annSMS} {
			ann.WaitForStatus(id, "sent")
		}
		for _, id := range []string{eveWhatsApp, eveSMS} {
			eve.WaitForStatus(id, "sent")
		}
		time.Sleep(2 * time.Second) // until the outcomes are stored
		annSent, eveSent := f.Vendor.RequestsWith("TOKEN-1")[0], f.Vendor.RequestsWith("TOKEN-6")[0]

		// Replies go to the number's owner, whatever they quote.
		postToNumber(hooks, acceptance.ReplySecret, "1", "messages", whatsAppText("in.1", "For ann", ""))
		postToNumber(hooks, acceptance.ReplySecret, "1", "messages",
			whatsAppText("in.2", "Quotes eve", eveSent.ProviderID))
		postToNumber(hooks, acceptance.ReplySecret, "6", "messages",
			whatsAppText("in.3", "Quotes ann", annSent.ProviderID))
		postToNumber(hooks, acceptance.ReplySecret, "7", "messages", whatsAppText("in.4", "For nobody", ""))
		postSMSReply(hooks, annURL, "SMS for ann")
		macOf := func(replyURL string) string { return replyURL[:len(replyURL)-len("ZXZl")] }
		for name, status := range map[string]int{
			"signed with her own app's secret": postToNumber(hooks, "eve", "1", "messages",
				whatsAppText("in.5", "Forged", "")),
			"her MAC with another's name": postSMSReply(hooks,
				macOf(eveURL)+annURL[len(macOf(annURL)):], "Forged"),
			"her MAC without a name": postSMSReply(hooks, macOf(eveURL), "Forged"),
			"her token at another provider": postSMSReply(hooks,
				strings.Replace(eveURL, "/sms/", "/plain/", 1), "Forged"),
		} {
			if status != http.StatusForbidden {
				t.Errorf("a reply with %s got %d", name, status)
			}
		}
		ann.WantReplies("For ann", "Quotes eve", "SMS for ann")
		if bodies := eve.WantReplies("Quotes ann"); strings.Contains(fmt.Sprint(bodies), annWhatsApp) {
			t.Errorf("eve has learned of another's message: %q", bodies)
		}

		// Her STOP and START concern only her own messages.
		postSMSReply(hooks, eveURL, "STOP")
		eve.WaitForStatus(eve.Send("sms", 1)[0], "suppressed")
		ann.WaitForStatus(ann.Send("sms", 1)[0], "sent")
		postSMSReply(hooks, annURL, "STOP")
		postSMSReply(hooks, eveURL, "START")
		eve.WaitForStatus(eve.Send("sms", 1)[0], "sent")
		ann.WaitForStatus(ann.Send("sms", 1)[0], "suppressed")

		// Reports: those about her number name another's message, or say that the token is revoked.
		annReportURL, eveReportURL := f.Vendor.RequestsWith("TOKEN-11")[0].Reference,
			f.Vendor.RequestsWith("TOKEN-66")[0].Reference
		idLength := len(acceptance.SMSPublicURL+"/hooks/http/sms/") + 21
		failed := url.Values{"MessageSid": {"id.11.0"}, "MessageStatus": {"failed"}}
		if status := acceptance.PostForm(hooks, annReportURL[:idLength]+eveReportURL[idLength:],
			failed); status != http.StatusForbidden {
			t.Errorf("a report with her MAC and another's message ID got %d", status)
		}
		acceptance.PostForm(hooks, eveReportURL, failed)
		postToNumber(hooks, acceptance.ReplySecret, "6", "statuses", annSent.WhatsAppStatus("failed", 131026))
		postToNumber(hooks, acceptance.ReplySecret, "6", "statuses", eveSent.WhatsAppStatus("failed", 190))
		for range 30 {
			acceptance.PostForm(hooks, eveURL, url.Values{"Body": {"Without a sender"}})
		}
		eve.WaitForStatus(eveSMS, "undelivered")
		ann.Want("sent", annWhatsApp, annSMS)
		ann.Through(hooks).WaitForStatus(ann.Through(hooks).Send("wa", 1)[0], "sent")
		if got := len(eve.Callbacks("provider.failing")); got != 1 {
			t.Errorf("eve got %d callbacks about her token, want 1", got)
		}
		time.Sleep(time.Minute)
		ann.Through(hooks).WantNoAlerts()

		// A number that changes hands takes its new replies along, but not its old messages.
		ann.Call("DELETE", "wa", "", 204)
		postToNumber(hooks, acceptance.ReplySecret, "1", "statuses", annSent.WhatsAppStatus("delivered", 0))
		ann.WaitForStatus(annWhatsApp, "delivered")
		eve.Set("wa", "1")
		postToNumber(hooks, acceptance.ReplySecret, "1", "messages",
			whatsAppText("in.6", "For the new owner", annSent.ProviderID))
		if bodies := eve.WantReplies("Quotes ann", "STOP", "START",
			"For the new owner"); strings.Contains(fmt.Sprint(bodies), annWhatsApp) {
			t.Errorf("the new owner has learned of an old message: %q", bodies)
		}
		if got := eve.Set("sms", "67").ReplyURL; got != eveURL {
			t.Errorf("a new token has changed the reply URL from %s to %s", eveURL, got)
		}
		eve.Call("DELETE", "sms", "", 204)
		eve.Set("sms", "67")
		if status := postSMSReply(hooks, eveURL, "Old URL"); status != http.StatusForbidden {
			t.Errorf("the reply URL of removed settings got %d", status)
		}
		for _, text := range []string{eve.MustGet("/v1/messages"), ann.MustGet("/v1/messages"), hooks.ScrapeMetrics(),
			fmt.Sprint(appliancetest.SearchPostgres(t, pg.URL(), "TOKEN-"))} {
			if strings.Contains(text, "TOKEN-") {
				t.Errorf("a token shows in %s", text)
			}
		}
	})
}

// The messages wait on one node, and the new token arrives through another.
func TestNewTokenResumesMessagesOnEveryNode(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		c := appliancetest.StartCluster(t, 3, f.Configure, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		ann := f.AddTenant(c.Nodes[1], "ann", "sms")
		ann.Set("sms", "1")
		f.Vendor.SetStatus("TOKEN-1", http.StatusUnauthorized)
		ids := slices.Concat(ann.Send("sms", 3), ann.Through(c.Nodes[2]).Send("sms", 3))
		time.Sleep(3 * time.Minute)
		idle := ann.Through(c.Nodes[3])
		if v, notices := idle.Call("GET", "sms", "", 200), ann.Callbacks("provider.failing"); v.State != "failing" ||
			len(notices) != 1 {
			t.Errorf("got %+v and the callbacks %q, want failing and one callback", v, notices)
		}
		idle.Set("sms", "2")
		time.Sleep(time.Second)
		if got := len(f.Vendor.RequestsWith("TOKEN-2")); got != len(ids) {
			t.Errorf("%d of %d messages were sent with the new token", got, len(ids))
		}
	})
}
