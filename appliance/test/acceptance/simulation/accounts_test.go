package simulation

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/appliancetest"
	"forebay/raftstate/account"
)

// accountModel makes random changes to accounts and API keys, and tracks the state that the
// acknowledged changes must have produced.
type accountModel struct {
	paused atomic.Bool // while set, no new change starts

	random   *rand.Rand
	accounts []*modelAccount
}

type modelAccount struct {
	id, plan string
	exists   bool
	apiKeys  map[string]*modelAPIKey // by ID
	// stateUnknown is set once a request to change the account got no response. The change may or
	// may not have been applied, so the model stops using the account.
	stateUnknown bool
}

type modelAPIKey struct {
	secret  string
	revoked bool
}

const accountChangeTimeout = 5 * time.Second

func newAccountModel(seed uint64) *accountModel {
	return &accountModel{random: rand.New(rand.NewPCG(seed, 3))}
}

// makeRandomChange makes one random change through a node's admin API.
func (m *accountModel) makeRandomChange(ctx context.Context, admin appliancetest.Admin) {
	if m.paused.Load() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, accountChangeTimeout)
	defer cancel()
	usableAccounts := slices.DeleteFunc(slices.Clone(m.accounts), func(a *modelAccount) bool {
		return a.stateUnknown || !a.exists
	})
	if len(usableAccounts) == 0 || m.random.IntN(5) == 0 {
		a := &modelAccount{id: fmt.Sprint("model-", len(m.accounts)), plan: "basic", apiKeys: map[string]*modelAPIKey{}}
		_, err := admin.CreateAccount(ctx, cluster.CreateAccountRequest{ID: a.id, Plan: a.plan})
		a.exists, a.stateUnknown = true, err != nil
		m.accounts = append(m.accounts, a)
		return
	}
	a := usableAccounts[m.random.IntN(len(usableAccounts))]
	a.stateUnknown = m.modifyAccount(ctx, admin, a) != nil
}

func (m *accountModel) modifyAccount(ctx context.Context, admin appliancetest.Admin, a *modelAccount) error {
	switch choice := m.random.IntN(10); {
	case choice == 0:
		a.exists = false
		return admin.DeleteAccount(ctx, a.id, erasure.PendingActionSend)
	case choice < 4:
		a.plan = map[string]string{"basic": "premium", "premium": "basic"}[a.plan]
		_, err := admin.PatchAccount(ctx, a.id, account.FieldChanges{Plan: &a.plan})
		return err
	case choice < 7:
		for _, id := range slices.Sorted(maps.Keys(a.apiKeys)) {
			if key := a.apiKeys[id]; !key.revoked {
				key.revoked = true
				_, err := admin.RevokeKey(ctx, id)
				return err
			}
		}
	}
	key, err := admin.CreateKey(ctx, a.id, cluster.CreateKeyRequest{})
	a.apiKeys[key.ID] = &modelAPIKey{secret: key.Secret}
	return err
}

// compareWithNode returns an error if a node's accounts or API keys differ from the model.
func (m *accountModel) compareWithNode(ctx context.Context, node *appliancetest.Node) error {
	list, err := node.Admin.Accounts(ctx)
	if err != nil {
		return err
	}
	planByAccount := map[string]string{}
	for _, a := range list {
		planByAccount[a.ID] = a.Plan
	}

	for _, a := range m.accounts {
		if a.stateUnknown {
			continue
		}
		if plan, exists := planByAccount[a.id]; exists != a.exists || (exists && plan != a.plan) {
			return fmt.Errorf("account %s has the plan %q, want %+v", a.id, plan, *a)
		}

		for id, key := range a.apiKeys {
			target := node.Target()
			target.APIKey = key.secret
			status, err := target.Get("/v1/messages?limit=1", new(any))
			if err != nil {
				return err
			}
			if authenticates := status != http.StatusUnauthorized; authenticates != (a.exists && !key.revoked) {
				return fmt.Errorf("key %s (revoked: %v) of account %+v got status %d", id, key.revoked, *a, status)
			}
		}
	}
	return nil
}
