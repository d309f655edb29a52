package channels

import (
	"errors"
	"net/http"
	"net/url"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

func withUnsubscribeLinks(c *config.Config) { c.HTTP.PublicURL = "https://mail.example.org" }

// leaveNewsletter sends a newsletter to a recipient, who then uses its unsubscribe link.
func (f recipientsFixture) leaveNewsletter(name string) {
	f.t.Helper()
	f.WaitForStatus(f.send(name, map[string]any{"unsubscribe": true}), "sent")
	emails := f.relay.RecentEmails()
	link := regexp.MustCompile(`/unsubscribe/[^>]+`).FindString(emails[len(emails)-1].Text)
	if status, text := f.RequestWithoutDefaultHeaders(http.MethodPost, link, ""); status != 200 {
		f.t.Fatalf("unsubscribe: got %d %s", status, text)
	}
}

// changeSuppressions sends a request with a JSON body, or with CSV if address is empty.
func changeSuppressions(
	t *testing.T, n *appliancetest.Node, want int, method, address, body string,
) {
	t.Helper()
	path, contentType := "/v1/suppressions/"+address, "application/json"
	if address == "" {
		path, contentType = "/v1/suppressions", "text/csv"
	}
	if status, text := n.Request(method, path, body, "Content-Type", contentType); status != want {
		t.Errorf("%s %s with %q: got %d %s, want %d", method, path, body, status, text, want)
	}
}

// checkSuppressions reads the list one entry at a time, and compares the entries' cursors.
func checkSuppressions(t *testing.T, n *appliancetest.Node, want ...string) {
	t.Helper()
	var got []string
	for cursor, hasMore := "", true; hasMore && len(got) <= len(want); {
		var page httpapi.Page[message.Suppression]
		text := n.MustGet("/v1/suppressions?limit=1&cursor=" + url.QueryEscape(cursor))
		must(t, "decode the page", json.Unmarshal([]byte(text), &page))
		for _, entry := range page.Data {
			got = append(got, entry.Cursor())
		}
		cursor, hasMore = page.NextCursor, page.HasMore
	}
	if strings.Join(got, " ") != strings.Join(want, " ") {
		t.Errorf("suppression list: got %v, want %v", got, want)
	}
}

func TestLeavingNewsletterBlocksOnlyEmailWithUnsubscribeLink(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newRecipientsFixture(t, append(options, withUnsubscribeLinks)...)
		f.leaveNewsletter("ann")
		passwordReset := f.send("ann", map[string]any{"priority": "high"})
		f.WaitForStatus(passwordReset, "sent")
		f.WaitForStatus(f.send("ann", map[string]any{"unsubscribe": true, "priority": "critical"}),
			"suppressed")
		ownLink := map[string]any{"headers": map[string]string{"List-Unsubscribe": "<mailto:a@b.example>"}}
		f.WaitForStatus(f.send("ann", ownLink), "suppressed")
		id := f.send("ann bob", ownLink)
		f.WaitForStatus(id, "sent")
		f.check(id, 0, "sent | bob | ann:suppressed:suppressed")

		f.bounce(passwordReset, "ann")
		f.WaitForStatus(f.send("ann", map[string]any{"priority": "critical"}), "suppressed")
		checkSuppressions(t, f.Node, "ann@example.org", "ann@example.org,bulk_email")

		_, err := f.Admin.EraseWithOptOuts(t.Context(), "ann@example.org")
		must(t, "erase the recipient", err)
		checkSuppressions(t, f.Node)
	})
}

func TestRemovalWithScopeKeepsOtherEntries(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const ann = "ann@example.org"
		n := appliancetest.Start(t)
		asOperator := func(query string) error {
			_, err := admin.Call[any](t.Context(), n.Admin.Client,
				"DELETE /accounts/acme/suppressions/"+ann+query, nil)
			return err
		}
		asAccount := func(query string) error {
			if status, text := n.Request("DELETE", "/v1/suppressions/"+ann+query, ""); status != 204 {
				return errors.New(text)
			}
			return nil
		}
		for _, remove := range []func(string) error{asAccount, asOperator} {
			changeSuppressions(t, n, 204, "PUT", "", ann+",complaint\n"+ann+",,,bulk_email")
			for _, query := range []string{"?scope=", "?scope=email", "?scope=sms&scope=all", "?scope=%"} {
				if remove(query) == nil {
					t.Errorf("%s was accepted", query)
				}
			}
			must(t, "subscribe again", remove("?scope=bulk_email"))
			checkSuppressions(t, n, ann)
			changeSuppressions(t, n, 204, "PUT", ann, `{"scope":"bulk_email"}`)
			must(t, "remove the complaint", remove("?scope=all"))
			checkSuppressions(t, n, ann+",bulk_email")
			must(t, "remove everything", remove(""))
			checkSuppressions(t, n)
		}
	})
}

func TestSuppressionScopesAreValidatedAndSurviveExport(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const phone = "+4915112345678"
		n := startWithPreset(t, "preset: twilio", 201, `{"sid": "SM1"}`)
		for _, line := range []string{
			phone + ",,,bulk_email", "ann@example.org,,,sms", phone + ",,,whatsapp",
			"c4711,,,all", "c4711,,2026-11-23T13:20:00Z",
		} {
			changeSuppressions(t, n.Node, 422, "PUT", "", line)
		}
		changeSuppressions(t, n.Node, 422, "PUT", "ann@example.org", `{"scope":"sms"}`)
		changeSuppressions(t, n.Node, 204, "PUT", phone, `{"scope":"sms"}`)
		n.WaitForStatus(n.submitTo(phone), "suppressed")
		changeSuppressions(t, n.Node, 204, "PUT", "", phone+",unsubscribe,,sms,a\n"+phone)
		changeSuppressions(t, n.Node, 204, "PUT", "", "address,why,when,notes\nann@example.org,,,sms")
		want := []string{phone, phone + ",sms", phone + ",sms,a", "ann@example.org"}
		checkSuppressions(t, n.Node, want...)

		exported := n.MustGet("/v1/suppressions?format=csv")
		changeSuppressions(t, n.Node, 204, "DELETE", phone, "")
		checkSuppressions(t, n.Node, "ann@example.org")
		n.WaitForStatus(n.submitTo(phone), "sent")
		changeSuppressions(t, n.Node, 204, "PUT", "", exported)
		if got := n.MustGet("/v1/suppressions?format=csv"); got != exported {
			t.Errorf("after an import: got %s, want %s", got, exported)
		}
	})
}

// An export may name providers, and their recipient IDs, that the account no longer has.
func TestImportKeepsEntriesOfFormerProviders(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := startWithPreset(t, "preset: twilio", 201, `{"sid": "SM1"}`)
		changeSuppressions(t, n.Node, 204, "PUT", "", `address,reason,created_at,scope,provider
+4915100000001,unsubscribe,2026-11-23T13:20:00Z,sms,former
+4915100000001,unsubscribe,2026-11-23T13:20:00Z,sms,renamed
+4915100000002,unsubscribe,2026-11-23T13:20:00Z,all,a
+4915100000002,manual,2026-11-23T13:20:00Z,sms,a
c4711,unsubscribe,2026-11-23T13:20:00Z,all,
`)
		checkSuppressions(t, n.Node,
			"+4915100000001,sms", "+4915100000002", "+4915100000002,sms", "c4711")
		n.WaitForStatus(n.submitTo("+4915100000001"), "suppressed")
	})
}

func TestStartLiftsImportedStopWhoseTimeIsInTheFuture(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t)
		later := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
		changeSuppressions(t, f.Node, 204, "PUT", "", acceptance.Patient+",unsubscribe,"+later+",sms,twilio")
		f.sendSMS(f.Node, "twilio", "suppressed")
		f.replyBySMS("twilio", "SM1", "START")
		f.sendSMS(f.Node, "twilio", "sent")
	})
}

func TestStartLiftsStopAfterRestore(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t, appliancetest.WithEmbeddedStore)
		sms := map[string]any{"channel": "http", "provider": "twilio", "to": acceptance.Patient, "body": "x"}
		f.WaitForStatus(f.MustSubmit(sms), "sent")
		f.replyBySMS("twilio", "SM2", "STOP")
		changeSuppressions(t, f.Node, 204, "PUT", "ann@example.org", `{"scope":"bulk_email"}`)
		file, key := filepath.Join(t.TempDir(), "backup.zip"), f.APIKey
		f.BackUp(file)
		must(t, "stop", f.Stop())

		c := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
		f.configure(&c)
		_, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{BackupFile: file})
		must(t, "restore", err)
		f.Node = appliancetest.StartWithConfig(t, c)
		f.APIKey = key
		checkSuppressions(t, f.Node, acceptance.Patient+",sms,twilio", "ann@example.org,bulk_email")
		f.WaitForStatus(f.MustSubmit(sms), "suppressed")
		f.replyBySMS("twilio", "SM3", "START")
		checkSuppressions(t, f.Node, "ann@example.org,bulk_email")
	})
}

func TestErasureReachesSuppressionListOfDeletedAccount(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		url := pgtest.StartPostgres(t).URL()
		n := appliancetest.Start(t, appliancetest.WithPostgres(url))
		changeSuppressions(t, n, 204, "PUT", "", "ann@example.org\nann@example.org,,,bulk_email")
		_, err := admin.Call[any](t.Context(), n.Admin.Client, "DELETE /accounts/acme", nil)
		must(t, "delete the account", err)
		_, err = n.Admin.Erase(t.Context(), erasure.DataSubject{To: "ann@example.org"})
		must(t, "erase the recipient", err)
		if rows := appliancetest.SearchPostgres(t, url, "ann@example.org"); len(rows) > 0 {
			t.Errorf("the database still has the address: %v", rows)
		}
	})
}
