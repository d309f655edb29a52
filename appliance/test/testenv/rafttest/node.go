// Package rafttest runs a cluster of one Raft node, for the tests of components that read accounts.
package rafttest

import (
	"context"
	"testing"
	"time"

	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// Start returns a node that is ready and runs until the test ends.
func Start(t *testing.T, rateLimiting raftstate.RateLimitSettings, options ...func(*raftstate.Config)) *raftstate.Node {
	t.Helper()
	cfg := raftstate.Config{NodeID: 1, Dir: t.TempDir(),
		OnFatal:  func(err error) { t.Error(err) },
		Settings: raftstate.Settings{RateLimiting: rateLimiting}}
	for _, option := range options {
		option(&cfg)
	}
	node, err := raftstate.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}

	ctx, stop := context.WithCancel(t.Context())
	runErr := make(chan error, 1)
	go func() { runErr <- node.Run(ctx) }()
	t.Cleanup(func() {
		stop()
		if err := <-runErr; err != nil {
			t.Error(err)
		}
		if err := node.Close(); err != nil {
			t.Error(err)
		}
	})

	if err := node.WaitReady(ctx); err != nil {
		t.Fatal(err)
	}
	return node
}

// StartWithAccounts is like Start, and creates the given accounts on the plan "basic".
func StartWithAccounts(t *testing.T, ids ...message.AccountID) *raftstate.Node {
	t.Helper()
	plan := account.Plan{RequestsPerMinute: 1, Burst: 1, MaxConcurrent: 1}
	node := Start(t, raftstate.RateLimitSettings{Window: account.Duration(time.Minute),
		Plans: map[string]account.Plan{"basic": plan}})

	for _, id := range ids {
		UpdateAccount(t, node, id, account.FieldChanges{Plan: new("basic")})
	}
	return node
}

// UpdateAccount changes an account, or creates it.
func UpdateAccount(t *testing.T, node *raftstate.Node, id message.AccountID, changes account.FieldChanges) {
	t.Helper()
	cmd := account.UpdateAccount{ID: id, FieldChanges: changes, WebhookSecret: secret.GenerateSigningSecret()}
	if _, err := node.Access.UpdateAccount(t.Context(), cmd); err != nil {
		t.Fatal(err)
	}
}

// PutNumber gives an account a WhatsApp phone number ID at a provider. The access token is "token-"
// and the account's ID.
func PutNumber(t *testing.T, node *raftstate.Node, id message.AccountID, provider, number string) {
	t.Helper()
	settings := account.ProviderSettings{PhoneNumberID: number, Token: secret.Text("token-" + id)}
	cmd := account.PutProviderSettings{Account: id, Provider: provider, Settings: settings}
	if err := node.Access.PutProviderSettings(t.Context(), cmd); err != nil {
		t.Fatal(err)
	}
}
