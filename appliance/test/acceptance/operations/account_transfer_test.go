package operations

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/internal/transfer"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

func TestExampleExportsSurviveImport(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		for version := 1; version <= transfer.FileVersion; version++ {
			c, example := acceptance.StartCell(t), acceptance.ExampleExport(t, version)
			all := transfer.Counts{Plans: 1, Platforms: 1, Accounts: 2, Keys: 3, Endpoints: 2}
			for _, query := range []string{"?dry_run=true", ""} {
				if got := c.MustImport(query, example, acceptance.ExampleDifference); got.Added != all {
					t.Errorf("import%s: got %+v", query, got)
				}
			}
			c.Node = c.Restart()
			// Repeat the import, both in plaintext and in the cluster's own encrypted form.
			names := []string{"shop-ann", "shop-bob"}
			encrypted := c.Call("POST /account-exports", transfer.ExportRequest{Accounts: names})
			for _, file := range []any{example, encrypted} {
				if got := c.MustImport("", file); got.Added != (transfer.Counts{}) || got.Existing != all {
					t.Errorf("repeated import: got %+v", got)
				}
			}
			want, err := transfer.Parse(example)
			must(t, "parse the example", err)
			acceptance.CheckSameExport(t, want, c.Export(names...))

			link := account.PortalLink{KeyID: "activekey222", AccountID: "shop-ann~2", ResumeCount: 1,
				ExpiresAt: time.Now().Add(time.Hour)}
			c.CheckKey(link.Sign(acceptance.ExampleAPIKey), 200)
			c.CheckKey(acceptance.ExampleAPIKey, 200)
			c.CheckKey("fb_test_revokedkey22_"+strings.Repeat("a", 52), 401)
			for _, text := range []string{"whsec_", "Bearer example", "example/events", "example-sms-token"} {
				if found := acceptance.FindOnDisk(t, c.Node, text); len(found) > 0 ||
					strings.Contains(fmt.Sprint(encrypted), text) {
					t.Errorf("%q is in clear text in the export or in %q", text, found)
				}
			}
		}
	})
}

func TestInvalidImportNamesThePlaceAndChangesNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := acceptance.StartCell(t)
		ownEndpoint, _ := c.AddEndpoint("https://acme.example/")
		ownKey, _, _, _ := account.ParseKey(c.APIKey)
		time.Sleep(2 * time.Second) // the key's use is recorded
		for _, tc := range [][3]string{
			{`"version": 1,`, `"version": 99,`, "the file has version 99"},
			{`"suspended"`, `"suspend"`, "accounts/1/suspend is not a known field"},
			{`"shop-bob"`, `"shop-bob~2"`, "accounts/1/id must be"},
			{`"shop-bob"`, `"acme"`, "accounts/1 has the name of a different account"},
			{`"generation": 2`, `"generation": 3`, "accounts/0/generation needs all earlier"},
			{`"gold"`, `"basic"`, "plans/0 differs from this cluster's plan basic in burst,"},
			{`"name": "gold"`, `"name": "silver"`, "accounts/1 cannot be imported: there is no plan gold"},
			{`"burst": 100`, `"burst": 0`, "plans/0/burst"},
			{`"burst": 200`, `"burst": 0`, "accounts/0/overrides/burst"},
			{`"1MiB"`, `"4KiB"`, "raise overrides.state_bytes"},
			{"olga", strings.Repeat("x", 300<<10), "accounts/0/keys/0 cannot be imported: the " +
				"object is larger than 256KiB"},
			{"Europe/Berlin", "Mars", "accounts/0/time_zone"},
			{"email:ann", "spare:ann", "accounts/0/allowed_from/0"},
			{`"used": 40960`, `"used": -1`, "accounts/0/quota_usage/2/used"},
			{`"sha256": "`, `"sha256": "00`, "accounts/0/keys/1/hashes/0/sha256"},
			{`"send"`, `"all"`, "accounts/0/keys/1/scopes"},
			{"revokedkey22", "activekey222", "keys/1 is a duplicate of accounts/0/keys/0 (account shop-ann)"},
			{"platformkey2", ownKey, "platform_keys/0 cannot be imported: another key"},
			{"ep_internal22222222", ownEndpoint, "endpoints/1 cannot be imported: another endpoint"},
			{"ann.example/events", "127.0.0.1/", "accounts/0/endpoints/0/url"},
			{"Authorization", "Host", "accounts/0/endpoints/0/headers/Host"},
			{"whsec_", "", "accounts/1/signing_secret/current"},
			{"Bearer example", "fb_enc_01234567_abc", "--key-file"},
			{`"shop-"`, `""`, "not in the file: acme. (confirmation_required)"},
		} {
			c.CheckRejected(acceptance.ExampleExport(t, 1, tc[0], tc[1]), tc[2])
		}
		c.CheckRejected(acceptance.ExampleExport(t, 4, `"per_second": 3`, `"per_second": -3`),
			"accounts/0/provider_settings/0/per_second")
	})
}

func TestImportAsksBeforeAnotherPlatformKeyGetsAccess(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c, example := acceptance.StartCell(t), acceptance.ExampleExport(t, 1)
		other, err := transfer.Parse(example)
		must(t, "parse the example", err)
		other.Accounts, other.Platforms = nil, nil
		other.PlatformKeys[0].ID, other.PlatformKeys[0].Prefix = "otherkey2222", "shop-b"
		c.MustImport("", other)
		c.CheckRejected(example, "these accounts: shop-bob. (confirmation_required)")
		c.Call("DELETE /keys/otherkey2222", nil)
		c.MustImport("", example, acceptance.ExampleDifference)
	})
}

func TestImportRespectsTheClusterLimit(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := acceptance.StartCell(t, func(c *config.Config) { c.RateLimiting.StateBytes = 8 << 10 })
		c.CheckRejected(acceptance.ExampleExport(t, 1), "rate_limiting.state_bytes")
	})
}

func TestRepeatedImportAddsTheRestAndUndoesNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		c, example := acceptance.StartCell(t, options...), acceptance.ExampleExport(t, 1)
		part, err := transfer.Parse(example)
		must(t, "parse the example", err)
		part.Accounts[0].Keys, part.PlatformKeys = nil, nil
		c.MustImport("", part, acceptance.ExampleDifference)
		if got := c.MustImport("", example); got.Added != (transfer.Counts{Keys: 3}) {
			t.Errorf("got %+v, want 3 added keys", got)
		}
		c.APIKey = acceptance.ExampleAPIKey
		appliancetest.MustCallEndpointsAPI[any](c.Node, "DELETE", "/ep_customer22222222", nil)
		c.Call("DELETE /keys/activekey222", nil)
		c.Call("PATCH /accounts/shop-ann", map[string]any{"providers": []string{}})
		c.Call("DELETE /accounts/shop-bob", nil)
		time.Sleep(2 * time.Second)
		before := c.Export()
		c.CheckRejected(example, "--recreate-deleted: shop-bob. (confirmation_required)")
		c.CheckRejected(acceptance.ExampleExport(t, 1, "shop.example/callbacks", "other.example/"),
			"platform shop-* in callback_url")
		c.MustImport("?confirm=true", example, "cluster's providers", "cluster's revoked_at",
			"ep_customer22222222 shop-ann not imported", "shop-bob not imported")
		acceptance.CheckSameExport(t, before, c.Export())
	})
}

func TestImportReportsKeyThatIsRevokedOnlyInTheFile(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := acceptance.StartCell(t)
		f := c.Export("acme")
		key := &f.Accounts[0].Keys[0]
		key.RevokedAt = time.Now()
		c.MustImport("", f, "forebay key revoke KEYID")
		c.CheckKey(c.APIKey, 200)
		c.Call("DELETE /keys/"+key.ID, nil)
		c.CheckKey(c.APIKey, 401)
	})
}

func TestImportDoesNotReviveAPrunedKey(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := acceptance.StartCell(t)
		f := c.Export("acme")
		c.Call("DELETE /keys/"+f.Accounts[0].Keys[0].ID, nil)
		time.Sleep(time.Second)
		for range account.MaxKeysPerAccount {
			c.Call(fmt.Sprint("DELETE /keys/", c.Call("POST /accounts/acme/keys", nil)["id"]), nil)
		}
		c.MustImport("", f, "may have been revoked")
		c.CheckKey(c.APIKey, 401)
	})
}

// The account moves to a cluster with another encryption key, and then back to the first cluster,
// whose access journal lists the account and its endpoint as deleted.
func TestMovedAccountKeepsKeySignatureAndUsedQuota(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		var signingKey atomic.Pointer[[]byte]
		var verifiedCount atomic.Int64
		receiver := sim.NewServer(t, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			mac := hmac.New(sha256.New, *signingKey.Load())
			fmt.Fprintf(mac, "%s.%s.%s", r.Header.Get("webhook-id"), r.Header.Get("webhook-timestamp"), body)
			if r.Header.Get("webhook-signature") == "v1,"+base64.StdEncoding.EncodeToString(mac.Sum(nil)) {
				verifiedCount.Add(1)
			}
		}))
		first := acceptance.StartCell(t, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		second := acceptance.StartCell(t, func(c *config.Config) { c.NodeID = 2 })
		key := appliancetest.EnsureAccount(t, first.Admin, "mover", "premium")
		first.Call("PATCH /accounts/mover/overrides", map[string]any{"per_month": 3})
		first.APIKey = key
		_, secret := first.AddEndpoint(receiver.URL)
		decoded, err := base64.StdEncoding.DecodeString(strings.TrimPrefix(secret, "whsec_"))
		must(t, "decode the secret", err)
		signingKey.Store(&decoded)
		publish := func(c acceptance.Cell) {
			c.APIKey = key
			c.MustSubmit(acceptance.OrderEvent)
			time.Sleep(5 * time.Minute) // the node returns its lease
		}

		publish(first)
		second.MustImport("", first.Export("mover"))
		first.Call("DELETE /accounts/mover", nil)
		publish(second)
		first.MustImport("?recreate_deleted=true", second.Export("mover"))
		time.Sleep(time.Second)
		first.Node = first.Restart()
		first.CheckConflictCount(0)
		publish(first)
		if got := verifiedCount.Load(); got != 3 {
			t.Errorf("the receiver verified %d requests, want 3", got)
		}
		if status, _ := first.Submit(`{"channel":"archive","body":"x"}`); status != 429 {
			t.Errorf("the fourth message of the month got status %d, want 429", status)
		}
	})
}

// The clusters have different encryption keys.
func TestMovedAccountKeepsItsProviderSettings(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		first := acceptance.StartCell(t, f.Configure)
		second := acceptance.StartCell(t, f.Configure, func(c *config.Config) { c.NodeID = 2 })
		ann := f.AddTenant(first.Node, "ann", "wa", "sms", "slow")
		ann.Set("wa", "1")
		ann.Set("sms", "11")
		ann.Set("slow", "12")
		ann.Call("DELETE", "slow", "", 204)

		request := transfer.ExportRequest{Accounts: []string{"ann"}}
		encrypted := first.Call("POST /account-exports", request)
		if text := fmt.Sprint(encrypted); strings.Contains(text, "TOKEN-") ||
			strings.Count(text, "token:fb_enc_") != 2 {
			t.Fatalf("got %s, want two encrypted tokens", text)
		}
		first.MustImport("", encrypted)
		second.CheckRejected(encrypted, "--key-file")

		for want, change := range map[string]func(wa *transfer.ProviderSettings){
			"provider_settings/1/token":    func(wa *transfer.ProviderSettings) { wa.Token = "a\nb" },
			"provider_settings/1/revision": func(wa *transfer.ProviderSettings) { wa.Revision = "" },
			"belongs to the operator":      func(wa *transfer.ProviderSettings) { wa.PhoneNumberID = "9" },
			"is a duplicate":               func(wa *transfer.ProviderSettings) { wa.Provider = "sms" },
		} {
			file := first.Export("ann")
			change(&file.Accounts[0].ProviderSettings[1])
			second.CheckRejected(file, want)
		}
		// The operator may have added a setting or removed the provider since the account set these.
		outdated := first.Export("ann")
		outdated.Accounts[0].ProviderSettings[0].Provider = "removed"
		outdated.Accounts[0].ProviderSettings[1].Token = ""
		second.MustImport("?dry_run=true", outdated)

		bob := f.AddTenant(second.Node, "bob", "wa")
		bob.Set("wa", "1")
		time.Sleep(2 * time.Second) // the key's use is recorded
		second.CheckRejected(first.Export("ann"), "belongs to another account")
		bob.Call("DELETE", "wa", "", 204)

		file := first.Export("ann")
		second.MustImport("", file)
		acceptance.CheckSameExport(t, file, second.Export("ann"))
		ann = ann.Through(second.Node)
		for provider, number := range map[string]string{"wa": "1", "sms": "11"} {
			ann.WaitForStatus(ann.Send(provider, 1)[0], "sent")
			if got := f.Vendor.RequestsWith("TOKEN-" + number); len(got) != 1 || got[0].From != number {
				t.Errorf("%s: the imported token was used for %+v", provider, got)
			}
		}
		if v := ann.Call("GET", "slow", "", 200); v.State != "unset" {
			t.Errorf("removed settings were imported: %+v", v)
		}
		bob.Call("PUT", "wa", acceptance.TenantSettings("wa", "1"), 422)
		if found := acceptance.FindOnDisk(t, second.Node, "TOKEN-"); len(found) > 0 {
			t.Errorf("a token is in clear text in %q", found)
		}
	})
}

// The test follows the manual's procedure for a lost Raft state, with an export that is out of date.
func TestImportIntoEmptiedRaftStateDeliversWhatWaits(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		r := appliancetest.NewWebhookReceiver(t)
		c := acceptance.StartCell(t, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		appliancetest.EnsureAccount(t, c.Admin, "shop", "premium")
		c.Call("DELETE /accounts/shop", nil)
		key := appliancetest.EnsureAccount(t, c.Admin, "shop", "premium") // the second generation
		closedKey := appliancetest.EnsureAccount(t, c.Admin, "closed", "premium")
		leaked := c.Call("POST /accounts/shop/keys", nil)
		c.APIKey = key
		c.AddEndpoint(r.URL + "/waiting")
		deletedID, _ := c.AddEndpoint(r.URL + "/deleted")
		movedID, _ := c.AddEndpoint(r.URL + "/old")
		f := c.Export("shop", "closed")

		appliancetest.MustCallEndpointsAPI[any](c.Node, "DELETE", "/"+deletedID, nil)
		appliancetest.MustCallEndpointsAPI[any](c.Node, "PATCH", "/"+movedID, map[string]any{"url": r.URL + "/new"})
		c.Call(fmt.Sprint("DELETE /keys/", leaked["id"]), nil)
		c.Call("DELETE /accounts/closed", nil)
		r.FailNext("/waiting", 1000)
		id := c.MustSubmit(acceptance.OrderEvent)
		time.Sleep(time.Second)
		c.Kill() // the database still belongs to the old cluster
		r.FailNext("/waiting", 0)
		_, err := recovery.Restore(t.Context(), c.StartupConfig(),
			recovery.RestoreOptions{Component: "raft", Reinitialize: true, AllowAccountLoss: true})
		must(t, "empty the Raft state", err)

		c.Node = appliancetest.StartWithConfig(t, c.StartupConfig())
		c.MustImport("?confirm=true", f, "closed not imported", deletedID+" shop not imported",
			movedID+" shop imported but paused", "imported as revoked")
		c.Call("POST /database/adopt?confirm=true", nil)
		c.CheckConflictCount(1)
		c.CheckKey(closedKey, 401)
		c.CheckKey(leaked["key"].(string), 401)
		c.APIKey = key
		c.MustGet("/v1/messages/" + id)
		c.MustSubmit(acceptance.OrderEvent)
		time.Sleep(time.Minute)
		for path, want := range map[string]int{"/waiting": 2, "/deleted": 0, "/old": 0} {
			if got := len(r.AcceptedBodies(path)); got != want {
				t.Errorf("%s got %d events, want %d", path, got, want)
			}
		}
		appliancetest.CheckNoMessagesMissing(t, c.Admin)
	})
}

// A running database is adopted before the import, so its deliveries have no endpoints yet.
func TestPendingWebhooksWaitForTheImport(t *testing.T) {
	testenv.SkipIfShort(t)
	for _, stopsDatabase := range []bool{false, true} {
		t.Run(fmt.Sprint("database stopped=", stopsDatabase), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				pg, r := pgtest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
				c := acceptance.StartCell(t, appliancetest.WithPostgres(pg.URL()))
				c.APIKey = appliancetest.EnsureAccount(t, c.Admin, "shop", "premium")
				c.AddEndpoint(r.URL + "/x")
				r.FailNext("/x", 1000)
				c.MustSubmit(acceptance.OrderEvent)
				time.Sleep(time.Second)
				f := c.Export("shop")
				must(t, "stop", c.Stop())
				r.FailNext("/x", 0)
				_, err := recovery.Restore(t.Context(), c.StartupConfig(),
					recovery.RestoreOptions{Component: "raft", Reinitialize: true, AllowAccountLoss: true})
				must(t, "empty the Raft state", err)
				if stopsDatabase {
					pg.Stop(pgtest.StopFast)
				}
				c.Node = appliancetest.StartWithConfig(t, c.StartupConfig())
				if !stopsDatabase {
					acceptance.AdoptDatabase(t, c.Node)
				}
				time.Sleep(10 * time.Second)
				if got := c.MustImport("?confirm=true", f).Warnings; (len(got) > 0) != stopsDatabase {
					t.Errorf("got the warnings %q", got)
				}
				if stopsDatabase {
					pg.Start()
					acceptance.AdoptDatabase(t, c.Node)
				}
				appliancetest.Eventually(t, time.Minute, "the event arrives", func() bool {
					return len(r.AcceptedBodies("/x")) == 1
				})
			})
		})
	}
}

// The test follows the manual's procedure for rebuilding a node with the embedded store.
func TestRebuiltNodeAppliesAccountSettingsToPendingEmail(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		options := fakes.SMTPOptions{NoTLS: true, NoAuth: true}
		relay := fakes.NewSMTPServer(t, options, nil, nil)
		c := acceptance.Cell{
			Node: appliancetest.Start(t, appliancetest.WithEmbeddedStore, acceptance.WithSMTPRelay(relay)), T: t,
		}
		submitAs := func(name string) (id string) {
			c.APIKey = appliancetest.EnsureAccount(t, c.Admin, name, "premium")
			c.Call("PATCH /accounts/"+name, map[string]any{"allowed_from": []string{"email:a.org"}})
			m := acceptance.EmailTo("ann@example.org")
			m["from"], m["send_at"] = "shop@a.org", time.Now().Add(time.Minute)
			return c.MustSubmit(m)
		}
		wantCounts := map[string]int{submitAs("shop"): 1, submitAs("spammer"): 0}
		c.Call("PATCH /accounts/spammer", map[string]any{"suspended": true})
		f := c.Export("shop", "spammer")
		must(t, "stop", c.Stop())
		time.Sleep(time.Minute)

		temporary := acceptance.Cell{Node: appliancetest.Start(t, acceptance.WithSMTPRelay(relay)), T: t}
		temporary.MustImport("", f)
		backup := filepath.Join(t.TempDir(), "accounts.zip")
		temporary.BackUp(backup)
		must(t, "stop the temporary node", temporary.Stop())
		_, err := recovery.Restore(t.Context(), c.StartupConfig(),
			recovery.RestoreOptions{Component: "raft", BackupFile: backup})
		must(t, "restore", err)
		appliancetest.StartWithConfig(t, c.StartupConfig())
		time.Sleep(time.Minute)
		for id, want := range wantCounts {
			if got := relay.TimesAccepted(id); got != want {
				t.Errorf("message %s was sent %d times, want %d", id, got, want)
			}
		}
	})
}

// A restore that undoes an import must cause conflicts, and importing again must end them.
func TestImportEndsTheConflictsOfLostEndpoints(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := acceptance.StartCell(t, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		backup, example := filepath.Join(t.TempDir(), "backup.zip"),
			acceptance.ExampleExport(t, 1, `"outdated": true,`, "")
		c.BackUp(backup)
		c.MustImport("", example)
		time.Sleep(time.Second)
		must(t, "stop", c.Stop())
		_, err := recovery.Restore(t.Context(), c.StartupConfig(),
			recovery.RestoreOptions{Component: "raft", BackupFile: backup})
		must(t, "restore", err)
		c.Node = appliancetest.StartWithConfig(t, c.StartupConfig())
		c.CheckConflictCount(2)
		c.MustImport("", example)
		c.CheckConflictCount(0)
	})
}

func TestImportThroughFollowerIsExportedWithoutQuorum(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		nodes := appliancetest.StartCluster(t, 3)
		leader, followers := nodes.WaitForLeader(), nodes.Followers()
		c := acceptance.Cell{Node: nodes.Nodes[followers[0]], T: t}
		f := c.Export()
		for i := range 500 { // enough for several Raft commands
			a := f.Accounts[0]
			a.ID, a.Keys = fmt.Sprint("copy", i), nil
			f.Accounts = append(f.Accounts, a)
		}
		c.MustImport("", f)
		nodes.Stop(leader)
		nodes.Stop(followers[0])
		time.Sleep(time.Minute)
		got := acceptance.Cell{Node: nodes.Nodes[followers[1]], T: t}.Export()
		if len(got.Accounts) != 501 || !got.MayBeStale || f.MayBeStale {
			t.Errorf("got %d accounts; may be stale: %t, and with a quorum: %t",
				len(got.Accounts), got.MayBeStale, f.MayBeStale)
		}
	})
}
