// Package cluster has what operators do with the state that all nodes share.
//
//	accounts, their keys and webhook secrets     accounts.go
//	who may operate, and which nodes there are   members.go
package cluster

import (
	"net/http"
	"slices"

	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/roster"
	"forebay/wal/message"
)

// Group is the replicated state as operators see it. All fields are required.
type Group struct {
	State   *raftstate.Group
	Current func() config.Config
	Members func() roster.Status // as the status has them
	// Check checks what only this node's configuration can tell, and cleans the values.
	Check func(*account.Changes) error
}

// The members of bodies whose values may be logged.
const (
	accountLogged = "plan name time_zone suspended providers"
	keyLogged     = "label test scopes ttl_seconds platform prefix"
)

// Operations returns what operators can ask of the group.
func (g Group) Operations() []admin.Operation {
	all := append(g.ofAccounts(), g.ofKeys()...)
	return append(all, g.ofMembers()...)
}

func (g Group) ofAccounts() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /accounts", Words: "list the accounts",
		Role: admin.Look, Billing: true,
		Command: "account list",
		Do: func(*admin.Request) (any, error) {
			return admin.ListOf(g.State.Access.Accounts(), nil)
		},
	}, {
		Route: "POST /accounts", Words: "create an account",
		Role: admin.Administer, Billing: true, Logged: "id plan name",
		Command: "account create ID",
		Do:      admin.With(g.createAccount),
	}, {
		Route: "GET /accounts/:account", Words: "look at account :account",
		Role: admin.Look, Billing: true,
		Command: "account show ID",
		Do:      func(x *admin.Request) (any, error) { return g.State.Access.Account(x.Account) },
	}, {
		Route: "PATCH /accounts/:account", Words: "change account :account",
		Role: admin.Administer, Billing: true, Logged: accountLogged,
		Command: "account set ID, account suspend ID, account resume ID",
		Do:      admin.With(g.changeAccount),
	}, {
		Route: "PUT /accounts/:account", Words: "change or create account :account",
		Role: admin.Administer, Billing: true, Logged: accountLogged,
		Do: admin.With(g.changeAccount),
	}, {
		Route: "GET /accounts/:account/secret",
		Words: "read the webhook secret of account :account",
		Role:  admin.Administer, Discloses: true,
		Command: "account secret show ACCOUNT",
		Do: func(x *admin.Request) (any, error) {
			return g.State.Access.WebhookSecret(x.Account)
		},
	}, {
		Route:   "POST /accounts/:account/secret",
		Words:   "replace the webhook secret of account :account",
		Role:    admin.Administer,
		Command: "account secret rotate ACCOUNT",
		Do:      g.rotateSecret,
	}}
}

// ofKeys has each operation twice: without an account in the path, it is about platform keys.
func (g Group) ofKeys() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /accounts/:account/keys", Words: "list the keys of account :account",
		Role: admin.Look, Billing: true,
		Command: "key list [ACCOUNT]",
		Do:      g.listKeys,
	}, {
		Route: "POST /accounts/:account/keys", Words: "create a key for account :account",
		Role: admin.Administer, Logged: keyLogged,
		Command: "key create [ACCOUNT]",
		Do:      admin.With(g.createKey),
	}, {
		Route: "DELETE /accounts/:account/keys/:key", Words: "revoke key :key of account :account",
		Role: admin.Administer, Billing: true,
		Do: g.revokeKey,
	}, {
		Route: "GET /keys", Words: "list the platform keys",
		Role:    admin.Look,
		Command: "key list [ACCOUNT]",
		Do:      g.listKeys,
	}, {
		Route: "POST /keys", Words: "create a platform key",
		Role: admin.Administer, Logged: keyLogged,
		Command: "key create [ACCOUNT]",
		Do:      admin.With(g.createKey),
	}, {
		Route: "DELETE /keys/:key", Words: "revoke key :key",
		Role: admin.Administer, Billing: true,
		Command: "key revoke KEYID",
		Do:      g.revokeKey,
	}}
}

// mayRedirect refuses callers that must not decide where an account's callbacks go. Callbacks name
// recipients, so whoever gets them reads what only Look may.
func mayRedirect(x *admin.Request) error {
	if x.Role() == admin.Administer {
		return nil
	}
	return problem.New(problem.Forbidden,
		"only the role "+admin.Administer+" may set callback_url, as callbacks name recipients")
}

// CreateAccount is the body of POST /accounts.
type CreateAccount struct {
	ID          string `json:"id"`
	Tier        string `json:"plan"`
	Name        string `json:"name,omitzero"`
	CallbackURL string `json:"callback_url,omitzero"`
}

func (g Group) createAccount(x *admin.Request, body CreateAccount) (any, error) {
	id, err := x.AccountNamed(body.ID)
	if err != nil {
		return nil, err
	}
	if body.CallbackURL != "" {
		if err := mayRedirect(x); err != nil {
			return nil, err
		}
	}
	x.Status = http.StatusCreated
	changes := account.Changes{Plan: &body.Tier, Name: &body.Name, CallbackURL: &body.CallbackURL}
	return g.update(x, account.UpdateAccount{
		ID:            id,
		IfVersion:     "0", // the version of an account that does not exist
		WebhookSecret: message.GenerateWebhookSecret(),
		Changes:       changes,
	})
}

// changeAccount changes an account. With PUT, it is created if it does not exist.
func (g Group) changeAccount(x *admin.Request, body account.Changes) (any, error) {
	if body.CallbackURL != nil {
		if err := mayRedirect(x); err != nil {
			return nil, err
		}
	}
	change := account.UpdateAccount{ID: x.Account, Changes: body, IfVersion: x.Match()}
	if x.HTTP.Method == http.MethodPut {
		change.WebhookSecret = message.GenerateWebhookSecret()
	}
	if _, err := g.State.Access.Account(x.Account); err != nil {
		x.Status = http.StatusCreated
	}
	return g.update(x, change)
}

func (g Group) update(x *admin.Request, change account.UpdateAccount) (any, error) {
	if err := g.Check(&change.Changes); err != nil {
		return nil, err
	}
	return g.State.Access.UpdateAccount(x.Context(), change)
}

func (g Group) rotateSecret(x *admin.Request) (any, error) {
	x.Status = http.StatusCreated
	return g.State.Access.RotateWebhookSecret(x.Context(), x.Account)
}

func (g Group) listKeys(x *admin.Request) (any, error) {
	return admin.ListOf(g.State.Access.Keys(x.Account))
}

// CreateKey is the body of POST /accounts/ID/keys and, for platform keys, of POST /keys.
type CreateKey struct {
	Label      string `json:"label,omitzero"`
	Test       bool   `json:"test,omitzero"`
	Rights     string `json:"scopes,omitzero"`      // send, read or endpoints (default: all)
	TTLSeconds int64  `json:"ttl_seconds,omitzero"` // of the key (default: until it is revoked)
	Platform   bool   `json:"platform,omitzero"`    // must be set for a platform key
	Prefix     string `json:"prefix,omitzero"`      // of the names of a platform key's accounts
}

// CreatedKey is the answer to CreateKey. Secret is shown only here, and only the first time.
type CreatedKey struct {
	account.Key
	Secret string `json:"key,omitzero"`
}

// createKey makes no second key for a request that is repeated with its Idempotency-Key. Only the
// first answer has the secret.
func (g Group) createKey(x *admin.Request, body CreateKey) (any, error) {
	once, wrong := httpapi.IdempotencyKey(x.HTTP.Header)
	if wrong != nil {
		return nil, wrong
	}
	if body.Platform != (x.Account == "") {
		return nil, problem.New(problem.Invalid,
			"for whom is the key? Name an account or, for all accounts, add --platform")
	}
	key, secret, err := g.State.Access.CreateKey(x.Context(), account.Key{
		ID:            once,
		Account:       string(x.Account),
		Label:         body.Label,
		Test:          body.Test,
		Scope:         body.Rights,
		TTLSeconds:    body.TTLSeconds,
		AccountPrefix: body.Prefix,
	})
	if err != nil {
		return nil, err
	}
	x.Note("key", key.ID)
	if secret == "" {
		x.SetHeader("Idempotent-Replayed", "true")
	} else {
		x.Status = http.StatusCreated
	}
	return CreatedKey{Key: key, Secret: secret}, nil
}

func (g Group) revokeKey(x *admin.Request) (any, error) {
	revoke := account.RevokeKey{Account: x.Account, ID: x.Param("key"), IfVersion: x.Match()}
	ofPlatform, _ := g.State.Access.Keys("") // only an account that does not exist is an error
	named := func(k account.Key) bool { return k.ID == revoke.ID }
	if x.Role() == admin.Billing && slices.ContainsFunc(ofPlatform, named) {
		return nil, problem.New(problem.Forbidden, "this token may only revoke the keys of accounts")
	}
	return g.State.Access.RevokeKey(x.Context(), revoke)
}
