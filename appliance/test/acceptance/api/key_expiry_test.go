package api

import (
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

func TestExpiringKeyRaisesAlertUntilItIsReplaced(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Run("account key", func(t *testing.T) { testKeyExpiryAlert(t, "acme") })
	t.Run("platform key", func(t *testing.T) { testKeyExpiryAlert(t, "", "Forebay-Account", "acme") })
}

// testKeyExpiryAlert uses keys of the account owner, or platform keys if owner is empty.
func testKeyExpiryAlert(t *testing.T, owner string, header ...string) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		r := acceptance.NewAlertReceiver(t)
		n := appliancetest.Start(t, func(c *config.Config) { c.Alerts.WebhookURL = message.Secret(r.URL) })
		createKey := func(ttl time.Duration) cluster.CreateKeyResponse {
			key, err := n.Admin.CreateKey(t.Context(), owner,
				cluster.CreateKeyRequest{IsPlatformKey: owner == "", TTLSeconds: int64(ttl.Seconds())})
			must(t, "create a key", err)
			return key
		}
		use := func(key cluster.CreateKeyResponse) {
			header := append([]string{"Authorization", "Bearer " + key.Secret}, header...)
			if status, text := n.Request(http.MethodGet, "/v1/limits", "", header...); status != http.StatusOK {
				t.Fatalf("use the key: %d %s", status, text)
			}
		}
		wantAfter := func(d time.Duration, wantFiring float64, want ...string) {
			t.Helper()
			time.Sleep(d)
			got, firing := r.Take(), n.Metric(`forebay_alerts_firing{name="key_expiring"}`)
			if !slices.Equal(got, want) || firing != wantFiring {
				t.Fatalf("got the notifications %q and %v firing alerts, want %q and %v", got, firing, want, wantFiring)
			}
		}

		const week = 7 * 24 * time.Hour
		createKey(time.Hour) // never used
		old := createKey(week + 2*time.Minute)
		use(old)
		wantAfter(2*time.Minute-time.Second, 0)
		wantAfter(2*time.Minute, 1, "alert.firing key_expiring")

		status, err := n.Admin.Status(t.Context())
		must(t, "read the status", err)
		create := map[string]string{"acme": "`forebay key create acme`", "": "`forebay key create --platform`"}[owner]
		if a := status.Alerts[0]; a.Subject != old.ID || !strings.Contains(a.Remediation, create) ||
			!strings.Contains(a.Remediation, "`forebay key revoke "+old.ID+"`") {
			t.Errorf("got the alert %+v", a)
		}

		use(createKey(90 * 24 * time.Hour))
		wantAfter(2*time.Minute, 1) // another program may still have the old key
		_, err = n.Admin.RevokeKey(t.Context(), old.ID)
		must(t, "revoke the old key", err)
		wantAfter(2*time.Minute, 0, "alert.resolved key_expiring")
	})
}

func TestOnlyHolderOfKeyIsToldThatItHasExpired(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		key, err := n.Admin.CreateKey(t.Context(), "acme", cluster.CreateKeyRequest{TTLSeconds: 10})
		must(t, "create a key", err)
		_, text := n.Request(http.MethodPost, "/v1/portal", `{"ttl_seconds": 10}`)
		_, link, _ := strings.Cut(text, "#")
		link, _, _ = strings.Cut(link, `"`)
		time.Sleep(10 * time.Second)

		wantDetail := func(want string, secrets ...string) {
			t.Helper()
			for _, secret := range secrets {
				status, text := n.Request(http.MethodGet, "/v1/endpoints", "", "Authorization", "Bearer "+secret)
				if status != http.StatusUnauthorized || !strings.Contains(text, `"code":"unauthenticated"`) ||
					!strings.Contains(text, `"detail":"`+want) {
					t.Errorf("got %d %s, want 401 and %q", status, text, want)
				}
			}
		}
		const generic = "Send a valid API key"
		wantDetail("The API key has expired", key.Secret, link)
		wantDetail(generic, key.Secret[:len(key.Secret)-8]+"aaaaaaaa", strings.Replace(key.Secret, "live", "test", 1))

		_, err = n.Admin.RevokeKey(t.Context(), key.ID)
		must(t, "revoke the key", err)
		wantDetail(generic, key.Secret)
	})
}
