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

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

var noName message.AccountName // of an account, as with a key that has its own

func TestAccountsAndKeys(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		ctx := t.Context()
		text := w.populate(t, 2)[1]

		p, err := w.Authenticate(text, noName)
		if err != nil {
			t.Fatalf("authenticate: %v", err)
		}
		if p.Account != "acct-1" || p.Plan.Name != "basic" || !p.Test || p.Suspended || p.CallbackURL != "" {
			t.Errorf("got principal %+v", p)
		}

		var told atomic.Int32
		w.OnSuspensionChange(func() { told.Add(1) })
		tier, url, suspended := "premium", "https://example.org/hook", true
		view, err := w.UpdateAccount(ctx, account.UpdateAccount{ID: "acct-1", Changes: account.Changes{Plan: &tier, CallbackURL: &url, Suspended: &suspended}})
		if err != nil || view.ActiveKeys != 1 || view.Plan != tier {
			t.Errorf("update: got %+v, %v", view, err)
		}
		if p, err = w.Authenticate(text, noName); err != nil || p.Plan.Name != tier || !p.Suspended || p.CallbackURL != url ||
			told.Load() != 1 {
			t.Errorf("after the update: got %+v, %v, told %d times", p, err, told.Load())
		}

		changed := settings("basic")
		changed.RateLimiting.Plans["premium"] = account.Plan{RequestsPerMinute: 100, Burst: 77, Concurrent: 10}
		if err := w.Plans.Configure(ctx, changed, ""); err != nil {
			t.Errorf("set plans: %v", err)
		}
		if p, _ = w.Authenticate(text, noName); p.Plan.Burst != 77 {
			t.Errorf("after new plans: got burst %d, want 77", p.Plan.Burst)
		}

		if _, err := w.RevokeKey(ctx, account.RevokeKey{Account: "acct-0", ID: p.KeyID}); code(err) != rejection.NotFound {
			t.Errorf("revoke by another account: got %v", err)
		}
		key, err := w.RevokeKey(ctx, account.RevokeKey{ID: p.KeyID})
		if err != nil || key.IsActive(time.Now()) {
			t.Errorf("revoke: got %+v, %v", key, err)
		}
		if _, err := w.Authenticate(text, noName); !errors.Is(err, message.ErrUnknownAPIKey) {
			t.Errorf("authenticate with a revoked key: got %v, want ErrUnknownKey", err)
		}
		if keys, err := w.Keys("acct-1"); err != nil || len(keys) != 1 || keys[0].IsActive(time.Now()) {
			t.Errorf("keys: got %+v, %v", keys, err)
		}
	})
}

func TestDeletedAccountCannotAuthenticate(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		text := w.populate(t, 1)[0]
		if err := w.DeleteAccount(t.Context(), account.DeleteAccount{ID: "acct-0"}); err != nil {
			t.Fatalf("delete: %v", err)
		}
		if _, err := w.Authenticate(text, noName); !errors.Is(err, message.ErrUnknownAPIKey) {
			t.Errorf("got %v, want ErrUnknownKey", err)
		}
		// Made again, it is another account: the old key stays dead.
		if _, err := w.CreateAccount(t.Context(), newAccount{ID: "acct-0", Tier: "basic"}); err != nil {
			t.Fatalf("create again: %v", err)
		}
		if _, err := w.Authenticate(text, noName); !errors.Is(err, message.ErrUnknownAPIKey) {
			t.Errorf("got %v, want ErrUnknownKey", err)
		}
	})
}

func TestRefusalsAreCodes(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		w.populate(t, 1)
		ctx := t.Context()
		gold := "gold"
		for name, test := range map[string]struct {
			do   func() error
			want rejection.Kind
		}{
			"exists": {func() error {
				_, err := w.CreateAccount(ctx, newAccount{ID: "acct-0", Tier: "basic"})
				return err
			}, rejection.Exists},
			"unknown tier": {func() error { _, err := w.CreateAccount(ctx, newAccount{ID: "b", Tier: "gold"}); return err },
				rejection.UnknownPlan},
			"invalid": {func() error { _, err := w.CreateAccount(ctx, newAccount{ID: "B", Tier: "gold"}); return err },
				rejection.Invalid},
			"update none": {func() error { _, err := w.UpdateAccount(ctx, account.UpdateAccount{ID: "none"}); return err },
				rejection.NotFound},
			"update tier": {func() error {
				_, err := w.UpdateAccount(ctx, account.UpdateAccount{ID: "acct-0", Changes: account.Changes{Plan: &gold}})
				return err
			}, rejection.UnknownPlan},
			"delete none": {func() error { return w.DeleteAccount(ctx, account.DeleteAccount{ID: "none"}) }, rejection.NotFound},
			"key of none": {func() error { _, _, err := w.CreateKey(ctx, account.Key{Account: "none"}); return err },
				rejection.NotFound},
			"show none":    {func() error { _, err := w.Account("none"); return err }, rejection.NotFound},
			"keys of none": {func() error { _, err := w.Keys("none"); return err }, rejection.NotFound},
		} {
			if got := code(test.do()); got != test.want {
				t.Errorf("%s: got code %q, want %q", name, got, test.want)
			}
		}
	})
}

func TestAuthenticateRefuses(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		texts := w.populate(t, 2)
		live, test := texts[0], texts[1]
		last := live[:len(live)-1] + map[bool]string{true: "b", false: "a"}[live[len(live)-1] == 'a']
		for name, text := range map[string]string{
			"empty":             "",
			"wrong secret":      last,
			"secret of another": live[:len("fb_live_")+13] + test[len("fb_live_")+13:],
			"live as test":      "fb_test_" + live[8:],
			"test as live":      "fb_live_" + test[8:],
			"unknown id":        "fb_live_aaaaaaaaaaaa_" + live[len("fb_live_")+13:],
			"long":              strings.Repeat(live, 1000),
		} {
			p, err := w.Authenticate(text, noName)
			if !errors.Is(err, message.ErrUnknownAPIKey) || p.Account != "" {
				t.Errorf("%s: got %+v, %v", name, p, err)
			}
		}
	})
}

func TestSecretsAreNowhere(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		w := open(t, dir).wait(t)
		texts := w.populate(t, 3)
		dump := w.dump(t)
		if err := w.Snapshot(t.Context()); err != nil {
			t.Fatal(err)
		}
		_, authErr := w.Authenticate(texts[0]+"x", noName)
		w.stop()
		places := map[string]string{"dump": dump, "log": w.logs.String(), "error": authErr.Error()}
		err := filepath.WalkDir(dir, func(path string, d os.DirEntry, err error) error {
			if err != nil || d.IsDir() {
				return err
			}
			content, err := os.ReadFile(path)
			places[path] = string(content)
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		for place, content := range places {
			for _, text := range texts {
				if _, secret, _, _ := account.ParseKey(text); strings.Contains(content, secret) {
					t.Errorf("a secret is in %s", place)
				}
			}
		}
	})
}

func TestConcurrentChangesAndReaders(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		text := w.populate(t, 1)[0]
		var all sync.WaitGroup
		for n := range 4 {
			all.Go(func() {
				for i := range 10 {
					id := fmt.Sprintf("n%d-%d", n, i)
					if _, err := w.CreateAccount(t.Context(), newAccount{ID: id, Tier: "basic"}); err != nil {
						t.Errorf("create: %v", err)
					}
					if _, _, err := w.CreateKey(t.Context(), account.Key{Account: id}); err != nil {
						t.Errorf("create key: %v", err)
					}
				}
			})
		}
		done := make(chan struct{})
		go func() { all.Wait(); close(done) }()
		for reading := true; reading; {
			select {
			case <-done:
				reading = false
			default:
				if _, err := w.Authenticate(text, noName); err != nil {
					t.Fatalf("authenticate: %v", err)
				}
				w.Accounts()
				runtime.Gosched()
			}
		}
		if got := len(w.Accounts()); got != 41 {
			t.Errorf("got %d accounts, want 41", got)
		}
	})
}

// BenchmarkAuthenticate has the bare hash beside it: what is above it is the
// look-up.
func BenchmarkAuthenticate(b *testing.B) {
	w := open(b, b.TempDir()).wait(b)
	texts := w.populate(b, 100)
	_, secret, _, _ := account.ParseKey(texts[0])
	b.Run("key=known", func(b *testing.B) {
		b.ReportAllocs()
		for i := 0; b.Loop(); i++ {
			if _, err := w.Authenticate(texts[i%len(texts)], noName); err != nil {
				b.Fatal(err)
			}
		}
	})
	b.Run("key=unknown", func(b *testing.B) {
		b.ReportAllocs()
		unknown := "fb_live_aaaaaaaaaaaa_" + secret
		for b.Loop() {
			if _, err := w.Authenticate(unknown, noName); err == nil {
				b.Fatal("known")
			}
		}
	})
	b.Run("key=hash_alone", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			account.HashSecret(secret)
		}
	})
}

func TestAuthenticateDoesNotAllocate(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		text := w.populate(t, 1)[0]
		for _, key := range []string{text, text[:20]} {
			if got := testing.AllocsPerRun(100, func() { w.Authenticate(key, noName) }); got != 0 {
				t.Errorf("%d characters: got %v allocations, want 0", len(key), got)
			}
		}
	})
}

// newAccount is how tests make one.
type newAccount struct{ ID, Tier string }

func (a newAccount) command() account.UpdateAccount {
	return account.UpdateAccount{ID: message.AccountID(a.ID), Changes: account.Changes{Plan: &a.Tier}, IfVersion: "0", WebhookSecret: message.GenerateWebhookSecret()}
}

func (g *Access) CreateAccount(ctx context.Context, a newAccount) (account.Account, error) {
	c := a.command()
	name, _ := message.ParseAccountName(a.ID)
	c.ID = g.CurrentAccountID(name)
	return g.UpdateAccount(ctx, c)
}
