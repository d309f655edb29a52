package operations

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/recovery"
	"forebay/appliance/internal/tracking"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// TestRestoreDoesNotBringBackEndpointsOrCredentials changes endpoints and revokes credentials after
// a backup, and then restores the backup on an empty disk. Nothing may be sent to an outdated
// endpoint, other endpoints must not be affected, and the credentials must stay revoked. The test
// then follows the runbook, after which the successor of the deleted endpoint has every event.
func TestRestoreDoesNotBringBackEndpointsOrCredentials(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, r := pgtest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), appliancetest.WithWebhooks)
		mustCall := func(request string, body any) map[string]any {
			t.Helper()
			response, err := admin.Call[map[string]any](t.Context(), n.Admin.Client, request, body)
			must(t, request, err)
			return response
		}
		publish := func(eventType string) string {
			return n.MustSubmit(map[string]any{"channel": "webhook", "type": eventType, "payload": "p"})
		}
		setURL := func(id, path string) {
			appliancetest.MustCallEndpointsAPI[any](n, "PATCH", "/"+id, map[string]any{"url": r.URL + path})
		}
		listConflicts := func() (list []string) {
			response, err := admin.Call[admin.ListResponse[recovery.ConflictView]](t.Context(), n.Admin.Client,
				"GET /conflicts", nil)
			must(t, "list the conflicts", err)
			for _, c := range response.Data {
				kind, _, _ := strings.Cut(c.ID, ":")
				list = append(list, kind+" "+c.Change)
			}
			slices.Sort(list)
			return list
		}
		checkArrivals := func(situation string, want map[string]int) {
			t.Helper()
			time.Sleep(10 * time.Second)
			got := map[string]int{}
			for _, path := range []string{"/deleted", "/old", "/moved", "/untouched", "/successor"} {
				if count := len(r.AcceptedBodies(path)); count > 0 {
					got[path] = count
				}
			}
			if !maps.Equal(got, want) {
				t.Errorf("%s: got the deliveries %v, want %v", situation, got, want)
			}
		}

		deletedID, _ := n.AddEndpoint(r.URL + "/deleted")
		movedID, _ := n.AddEndpoint(r.URL + "/old")
		n.AddEndpoint(r.URL + "/untouched")
		leakedKey := mustCall("POST /accounts/acme/keys", nil)
		closedAccountKey := appliancetest.EnsureAccount(t, n.Admin, "closed", "basic")
		mustCall("POST /tokens", map[string]any{"name": "former", "role": "viewer"})
		file, key := filepath.Join(t.TempDir(), "backup.zip"), n.APIKey
		n.BackUp(file)

		appliancetest.MustCallEndpointsAPI[any](n, "DELETE", "/"+deletedID, nil)
		setURL(movedID, "/moved")
		n.AddEndpoint(r.URL + "/successor")
		mustCall(fmt.Sprint("DELETE /keys/", leakedKey["id"]), nil)
		mustCall("DELETE /accounts/closed", nil)
		mustCall("DELETE /tokens/former", nil)
		r.FailNext("/successor", 1000)
		events := []string{publish("before")}
		time.Sleep(time.Second)
		n.Kill()
		r.FailNext("/successor", 0)

		c := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
		appliancetest.WithWebhooks(&c)
		appliancetest.WithPostgres(pg.URL())(&c)
		_, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{BackupFile: file})
		must(t, "restore", err)
		n = appliancetest.StartWithConfig(t, c)
		n.APIKey = key
		events = append(events, publish("after"))
		time.Sleep(time.Minute) // the node takes over the delivery queue of the lost disk
		checkArrivals("after the restore", map[string]int{"/moved": 1, "/untouched": 2})
		for _, revokedKey := range []string{leakedKey["key"].(string), closedAccountKey} {
			target := n.Target()
			target.APIKey = revokedKey
			if status, _ := target.Get("/v1/messages", new(any)); status != http.StatusUnauthorized {
				t.Errorf("a revoked key gets status %d, want 401", status)
			}
		}
		if tokens := fmt.Sprint(mustCall("GET /tokens", nil)); strings.Contains(tokens, "former") {
			t.Errorf("the revoked token is valid again: %s", tokens)
		}

		n = n.Restart()
		want := []string{"account deleted", "endpoint changed", "endpoint created", "endpoint deleted", "key revoked",
			"token revoked"}
		if got := listConflicts(); !slices.Equal(got, want) {
			t.Fatalf("got the conflicts %q, want %q", got, want)
		}
		appliancetest.Eventually(t, time.Minute, "the alert fires", func() bool {
			s, err := n.Admin.Status(t.Context())
			return err == nil && strings.Contains(fmt.Sprint(s.Alerts), "A restore has undone")
		})

		setURL(movedID, "/moved")
		checkArrivals("before the resolution", map[string]int{"/moved": 1, "/untouched": 2})
		mustCall("DELETE /conflicts/endpoint:"+movedID+"?confirm=true", nil)
		checkArrivals("after one resolution", map[string]int{"/moved": 2, "/untouched": 2})
		acceptance.AwaitProblem(t, n, "DELETE /conflicts", problem.ConfirmationRequired,
			"2 endpoints are deleted, and their 2 pending messages are canceled")
		mustCall("DELETE /conflicts?confirm=true", nil)
		n.AddEndpoint(r.URL + "/successor")
		var resend tracking.ResendRequest
		for _, text := range events {
			id, err := message.ParseID(text)
			must(t, "parse the ID", err)
			resend.IDs = append(resend.IDs, id)
		}
		_, err = n.Admin.ResendMessages(t.Context(), resend)
		must(t, "resend the events", err)
		// A resent event goes to all of the account's endpoints, as the runbook warns.
		checkArrivals("after the resend", map[string]int{"/moved": 4, "/untouched": 4, "/successor": 2})

		n = n.Restart()
		time.Sleep(5 * time.Second)
		if got := listConflicts(); len(got) > 0 {
			t.Errorf("resolved conflicts have returned after a restart: %q", got)
		}
	})
}

// TestDeletionMissingFromJournalIsNoConflict deletes an endpoint while the database is down, and
// restarts the node, so that the access journal still lists the endpoint. By then, later deletions
// have displaced the endpoint's tombstone. The endpoint must not be mistaken for one that a restore
// has removed.
func TestDeletionMissingFromJournalIsNoConflict(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, r := pgtest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), appliancetest.WithWebhooks)
		id, _ := n.AddEndpoint(r.URL)
		time.Sleep(5 * time.Second)
		pg.Stop(pgtest.StopFast)
		for range endpoint.MaxTombstonesPerAccount + 1 {
			appliancetest.MustCallEndpointsAPI[any](n, "DELETE", "/"+id, nil)
			time.Sleep(time.Second)
			id, _ = n.AddEndpoint(r.URL)
		}
		n = n.Restart()
		pg.Start()
		time.Sleep(time.Minute)
		conflicts, err := admin.Call[admin.ListResponse[recovery.ConflictView]](t.Context(), n.Admin.Client,
			"GET /conflicts", nil)
		if err != nil || len(conflicts.Data) > 0 {
			t.Errorf("got the conflicts %+v and error %v, want neither", conflicts.Data, err)
		}
	})
}

// The changes come from the database if the disk is lost, and otherwise from the replaced data.
func TestRestoreDoesNotBringBackPermissions(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, isDiskLost := range map[string]bool{"lost disk": true, "embedded store": false} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				var options []appliancetest.Option
				if isDiskLost {
					options = append(options, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
				}
				c, r := acceptance.StartCell(t, options...), appliancetest.NewWebhookReceiver(t)
				c.Call("PATCH /accounts/acme", map[string]any{"allowed_from": []string{"email:a.org"}})
				c.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL, "body": "b",
					"send_at": time.Now().Add(10 * time.Second)})
				file, cfg := filepath.Join(t.TempDir(), "backup.zip"), c.StartupConfig()
				c.BackUp(file)
				c.Call("PUT /plans/tiny", map[string]any{"requests_per_minute": 1, "burst": 1, "concurrent": 1})
				c.Call("PATCH /accounts/acme",
					map[string]any{"suspended": true, "allowed_from": []string{}, "plan": "tiny"})
				describe := func() string {
					a := c.Call("GET /accounts/acme", nil)
					return fmt.Sprint(a["suspended"], a["allowed_from"], a["plan"])
				}
				want := describe()
				time.Sleep(time.Second)
				must(t, "stop", c.Stop())

				opts := recovery.RestoreOptions{BackupFile: file, Component: "raft"}
				if isDiskLost {
					offline, declined := cfg, opts
					appliancetest.WithPostgres("postgres://u@127.0.0.1:1/d")(&offline)
					declined.Confirm = func(_ context.Context, text string) error { return errors.New(text) }
					_, err := recovery.Restore(t.Context(), offline, declined)
					if !strings.Contains(fmt.Sprint(err), "suspended accounts may send again") {
						t.Fatalf("restore without the database: got %v, want a warning", err)
					}
					cfg.DataDir, opts.Component = filepath.Join(t.TempDir(), "data"), ""
				}
				_, err := recovery.Restore(t.Context(), cfg, opts)
				must(t, "restore", err)
				c.Node = appliancetest.StartWithConfig(t, cfg)
				if got := describe(); got != want {
					t.Errorf("the account is %q, want %q", got, want)
				}
				time.Sleep(30 * time.Second)
				if len(r.AcceptedBodies("/")) > 0 {
					t.Error("the suspended account's message was sent")
				}
			})
		})
	}
}

// After the backup, one account removes its settings and another replaces its token. Each has a
// scheduled message, which must not be sent with the old token.
func TestRestoreDoesNotBringBackProviderSettings(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, isDiskLost := range map[string]bool{"lost disk": true, "embedded store": false} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				f := acceptance.NewTenantFixture(t)
				options := []appliancetest.Option{f.Configure, appliancetest.WithEmbeddedStore}
				if isDiskLost {
					options = append(options, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
				}
				n := acceptance.StartCell(t, options...).Node
				schedule := func(name, number string) (acceptance.TenantClient, string) {
					c := f.AddTenant(n, name, "wa")
					c.Set("wa", number)
					return c, c.MustSubmit(map[string]any{"channel": "whatsapp", "to": acceptance.Patient,
						"body": "Hello", "send_at": time.Now().Add(time.Minute)})
				}
				kept, keptID := schedule("kept", "1")
				removed, removedID := schedule("removed", "2")
				replaced, replacedID := schedule("replaced", "3")
				file, cfg := filepath.Join(t.TempDir(), "backup.zip"), n.StartupConfig()
				n.BackUp(file)
				removed.Call("DELETE", "wa", "", 204)
				replaced.Set("wa", "4")
				time.Sleep(time.Second)
				must(t, "stop", n.Stop())

				opts := recovery.RestoreOptions{BackupFile: file, Component: "raft"}
				if isDiskLost {
					cfg.DataDir, opts.Component = filepath.Join(t.TempDir(), "data"), ""
				}
				_, err := recovery.Restore(t.Context(), cfg, opts)
				must(t, "restore", err)
				n = appliancetest.StartWithConfig(t, cfg)
				kept, removed, replaced = kept.Through(n), removed.Through(n), replaced.Through(n)
				if v := removed.Call("GET", "wa", "", 200); v.State != "unset" {
					t.Errorf("removed settings are back: %+v", v)
				}
				time.Sleep(2 * time.Minute)
				kept.Want("sent", keptID)
				removed.Want("failed provider_removed", removedID)
				if isDiskLost { // the database does not have the new token
					replaced.Want("queued", replacedID)
					replaced.Set("wa", "4")
				}
				replaced.WaitForStatus(replacedID, "sent")
				if got := slices.Concat(f.Vendor.RequestsWith("TOKEN-2"),
					f.Vendor.RequestsWith("TOKEN-3")); len(got) > 0 {
					t.Errorf("an old token was used for %+v", got)
				}
				kept.Set("wa", "2") // the removed number is free
			})
		})
	}
}
