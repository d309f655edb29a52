package raftstate

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// noAccountName is the empty account name. Tests pass it to Authenticate when the API key belongs
// to a single account.
var noAccountName message.AccountName

func TestAccountAndKeyLifecycle(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		ctx := t.Context()
		apiKey := node.createAccountsWithKeys(t, 2)[1]

		p, err := node.Authenticate(apiKey, noAccountName)
		if err != nil {
			t.Fatalf("authenticate: %v", err)
		}
		if p.Account != "acct-1" || p.Plan.Name != "basic" || !p.IsTestKey || p.Suspended || p.CallbackURL != "" {
			t.Errorf("got principal %+v", p)
		}

		var notifications atomic.Int32
		node.OnSuspensionChange(func() { notifications.Add(1) })
		plan, url, suspended := "premium", "https://example.org/hook", true
		updatedAccount, err := node.UpdateAccount(ctx, account.UpdateAccount{
			ID: "acct-1", FieldChanges: account.FieldChanges{Plan: &plan, CallbackURL: &url, Suspended: &suspended},
		})
		if err != nil || updatedAccount.ActiveKeys != 1 || updatedAccount.Plan != plan {
			t.Errorf("update: got %+v, %v", updatedAccount, err)
		}
		if p, err = node.Authenticate(apiKey, noAccountName); err != nil || p.Plan.Name != plan || !p.Suspended ||
			p.CallbackURL != url ||
			notifications.Load() != 1 {
			t.Errorf("after the update: got %+v, %v and %d suspension callbacks, want 1", p, err, notifications.Load())
		}

		changedSettings := settingsWithPlans("basic")
		changedSettings.RateLimiting.Plans["premium"] = account.Plan{
			RequestsPerMinute: 100, Burst: 77, MaxConcurrent: 10,
		}
		if err := node.Plans.ReplaceClusterSettings(ctx, changedSettings, ""); err != nil {
			t.Errorf("set plans: %v", err)
		}
		if p, _ = node.Authenticate(apiKey, noAccountName); p.Plan.Burst != 77 {
			t.Errorf("after reconfiguring the plans: got burst %d, want 77", p.Plan.Burst)
		}

		if _, err := node.RevokeKey(ctx,
			account.RevokeKey{Account: "acct-0", ID: p.KeyID}); rejectionKindOf(err) != rejection.NotFound {
			t.Errorf("revoke as another account: got %v, want NotFound", err)
		}
		key, err := node.RevokeKey(ctx, account.RevokeKey{ID: p.KeyID})
		if err != nil || key.IsActive(time.Now()) {
			t.Errorf("revoke: got %+v, %v", key, err)
		}
		if _, err := node.Authenticate(apiKey, noAccountName); !errors.Is(err, message.ErrUnknownAPIKey) {
			t.Errorf("authenticate with a revoked key: got %v, want ErrUnknownAPIKey", err)
		}
		if keys, err := node.Keys("acct-1"); err != nil || len(keys) != 1 || keys[0].IsActive(time.Now()) {
			t.Errorf("keys: got %+v, %v", keys, err)
		}
	})
}

func TestDeletedAccountCannotAuthenticate(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		apiKey := node.createAccountsWithKeys(t, 1)[0]
		if err := node.DeleteAccount(t.Context(), account.DeleteAccount{ID: "acct-0"}); err != nil {
			t.Fatalf("delete: %v", err)
		}
		if _, err := node.Authenticate(apiKey, noAccountName); !errors.Is(err, message.ErrUnknownAPIKey) {
			t.Errorf("got %v, want ErrUnknownAPIKey", err)
		}
		// An account that is recreated under the same name is a new account, so the old key stays
		// invalid.
		if _, err := node.CreateAccount(t.Context(), accountToCreate{ID: "acct-0", Plan: "basic"}); err != nil {
			t.Fatalf("create again: %v", err)
		}
		if _, err := node.Authenticate(apiKey, noAccountName); !errors.Is(err, message.ErrUnknownAPIKey) {
			t.Errorf("got %v, want ErrUnknownAPIKey", err)
		}
	})
}

func TestRejectedCommandsReturnMatchingRejectionKind(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		node.createAccountsWithKeys(t, 1)
		ctx := t.Context()
		goldPlan := "gold"
		for name, test := range map[string]struct {
			do   func() error
			want rejection.Kind
		}{
			"exists": {func() error {
				_, err := node.CreateAccount(ctx, accountToCreate{ID: "acct-0", Plan: "basic"})
				return err
			}, rejection.AlreadyExists},
			"unknown plan": {func() error {
				_, err := node.CreateAccount(ctx, accountToCreate{ID: "b", Plan: "gold"})
				return err
			},
				rejection.UnknownPlan},
			"invalid": {func() error {
				_, err := node.CreateAccount(ctx, accountToCreate{ID: "-b", Plan: "gold"})
				return err
			},
				rejection.Invalid},
			"update missing account": {func() error {
				_, err := node.UpdateAccount(ctx, account.UpdateAccount{ID: "none"})
				return err
			},
				rejection.NotFound},
			"update to unknown plan": {func() error {
				_, err := node.UpdateAccount(ctx,
					account.UpdateAccount{ID: "acct-0", FieldChanges: account.FieldChanges{Plan: &goldPlan}})
				return err
			}, rejection.UnknownPlan},
			"delete missing account": {func() error {
				return node.DeleteAccount(ctx, account.DeleteAccount{ID: "none"})
			}, rejection.NotFound},
			"create key for missing account": {func() error {
				_, _, err := node.CreateKey(ctx, account.Key{Account: "none"})
				return err
			},
				rejection.NotFound},
			"get missing account": {func() error {
				_, err := node.Account("none")
				return err
			}, rejection.NotFound},
			"list keys of missing account": {func() error {
				_, err := node.Keys("none")
				return err
			}, rejection.NotFound},
		} {
			if got := rejectionKindOf(test.do()); got != test.want {
				t.Errorf("%s: got kind %q, want %q", name, got, test.want)
			}
		}
	})
}

func TestAuthenticateRejectsInvalidKeys(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		apiKeys := node.createAccountsWithKeys(t, 2)
		live, test := apiKeys[0], apiKeys[1]
		wrongSecret := live[:len(live)-1] + map[bool]string{true: "b", false: "a"}[live[len(live)-1] == 'a']
		for name, apiKey := range map[string]string{
			"empty":                "",
			"wrong secret":         wrongSecret,
			"another key's secret": live[:len("fb_live_")+13] + test[len("fb_live_")+13:],
			"live as test":         "fb_test_" + live[8:],
			"test as live":         "fb_live_" + test[8:],
			"unknown id":           "fb_live_aaaaaaaaaaaa_" + live[len("fb_live_")+13:],
			"too long":             strings.Repeat(live, 1000),
		} {
			p, err := node.Authenticate(apiKey, noAccountName)
			if !errors.Is(err, message.ErrUnknownAPIKey) || p.Account != "" {
				t.Errorf("%s: got %+v, %v", name, p, err)
			}
		}
	})
}

func TestKeySecretsAreNeverStoredOrLogged(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		node := startNode(t, dir).waitUntilReady(t)
		apiKeys := node.createAccountsWithKeys(t, 3)
		backup := node.backupJSON(t)
		if err := node.Snapshot(t.Context()); err != nil {
			t.Fatal(err)
		}
		_, authErr := node.Authenticate(apiKeys[0]+"x", noAccountName)
		node.stop()
		textsBySource := map[string]string{"dump": backup, "log": node.logs.String(), "error": authErr.Error()}
		err := filepath.WalkDir(dir, func(path string, d os.DirEntry, err error) error {
			if err != nil || d.IsDir() {
				return err
			}
			content, err := os.ReadFile(path)
			textsBySource[path] = string(content)
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		for source, content := range textsBySource {
			for _, apiKey := range apiKeys {
				if _, secret, _, _ := account.ParseKey(apiKey); strings.Contains(content, secret) {
					t.Errorf("%s contains the secret of an API key", source)
				}
			}
		}
	})
}

func TestReadsSucceedDuringConcurrentChanges(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		apiKey := node.createAccountsWithKeys(t, 1)[0]
		var wg sync.WaitGroup
		for n := range 4 {
			wg.Go(func() {
				for i := range 10 {
					id := fmt.Sprintf("n%d-%d", n, i)
					if _, err := node.CreateAccount(t.Context(), accountToCreate{ID: id, Plan: "basic"}); err != nil {
						t.Errorf("create: %v", err)
					}
					if _, _, err := node.CreateKey(t.Context(), account.Key{Account: id}); err != nil {
						t.Errorf("create key: %v", err)
					}
				}
			})
		}
		done := make(chan struct{})
		go func() { wg.Wait(); close(done) }()
		for reading := true; reading; {
			select {
			case <-done:
				reading = false
			default:
				if _, err := node.Authenticate(apiKey, noAccountName); err != nil {
					t.Fatalf("authenticate: %v", err)
				}
				node.Accounts()
				runtime.Gosched()
			}
		}
		if got := len(node.Accounts()); got != 41 {
			t.Errorf("got %d accounts, want 41", got)
		}
	})
}

func TestAuthenticateDoesNotAllocate(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		apiKey := node.createAccountsWithKeys(t, 1)[0]
		for _, key := range []string{apiKey, apiKey[:20]} {
			if got := testing.AllocsPerRun(100, func() { node.Authenticate(key, noAccountName) }); got != 0 {
				t.Errorf("key of %d characters: got %v allocations, want 0", len(key), got)
			}
		}
	})
}

// accountToCreate is a test shorthand for the command that creates an account.
type accountToCreate struct{ ID, Plan string }

func (a accountToCreate) command() account.UpdateAccount {
	return account.UpdateAccount{
		ID: message.AccountID(a.ID), FieldChanges: account.FieldChanges{Plan: &a.Plan}, IfVersion: "0",
		WebhookSecret: secret.GenerateSigningSecret(),
	}
}

func (access *AccessControl) CreateAccount(ctx context.Context, a accountToCreate) (account.Account, error) {
	c := a.command()
	name, _ := message.ParseAccountName(a.ID)
	c.ID = access.CurrentAccountID(name)
	return access.UpdateAccount(ctx, c)
}
