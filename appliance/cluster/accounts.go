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
		Route: "GET /accounts", Summary: "list the accounts",
		MinRole: admin.RoleViewer, AllowBilling: true,
		Command: "account list",
		Handle: func(*admin.Request) (any, error) {
			return admin.NewList(g.State.Access.Accounts(), nil)
		},
	}, {
		Route: "POST /accounts", Summary: "create an account",
		MinRole: admin.RoleAdmin, AllowBilling: true, LoggedFields: "id plan name",
		Command: "account create ID",
		Handle:  admin.WithBody(g.createAccount),
	}, {
		Route: "GET /accounts/:account", Summary: "look at account :account",
		MinRole: admin.RoleViewer, AllowBilling: true,
		Command: "account show ID",
		Handle:  func(x *admin.Request) (any, error) { return g.State.Access.Account(x.Account) },
	}, {
		Route: "PATCH /accounts/:account", Summary: "change account :account",
		MinRole: admin.RoleAdmin, AllowBilling: true, LoggedFields: accountLogged,
		Command: "account set ID, account suspend ID, account resume ID",
		Handle:  admin.WithBody(g.changeAccount),
	}, {
		Route: "PUT /accounts/:account", Summary: "change or create account :account",
		MinRole: admin.RoleAdmin, AllowBilling: true, LoggedFields: accountLogged,
		Handle: admin.WithBody(g.changeAccount),
	}, {
		Route:   "GET /accounts/:account/secret",
		Summary: "read the webhook secret of account :account",
		MinRole: admin.RoleAdmin, Sensitive: true,
		Command: "account secret show ACCOUNT",
		Handle: func(x *admin.Request) (any, error) {
			return g.State.Access.WebhookSecret(x.Account)
		},
	}, {
		Route:   "POST /accounts/:account/secret",
		Summary: "replace the webhook secret of account :account",
		MinRole: admin.RoleAdmin,
		Command: "account secret rotate ACCOUNT",
		Handle:  g.rotateSecret,
	}}
}

// ofKeys has each operation twice: without an account in the path, it is about platform keys.
func (g Group) ofKeys() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /accounts/:account/keys", Summary: "list the keys of account :account",
		MinRole: admin.RoleViewer, AllowBilling: true,
		Command: "key list [ACCOUNT]",
		Handle:  g.listKeys,
	}, {
		Route: "POST /accounts/:account/keys", Summary: "create a key for account :account",
		MinRole: admin.RoleAdmin, LoggedFields: keyLogged,
		Command: "key create [ACCOUNT]",
		Handle:  admin.WithBody(g.createKey),
	}, {
		Route: "DELETE /accounts/:account/keys/:key", Summary: "revoke key :key of account :account",
		MinRole: admin.RoleAdmin, AllowBilling: true,
		Handle: g.revokeKey,
	}, {
		Route: "GET /keys", Summary: "list the platform keys",
		MinRole: admin.RoleViewer,
		Command: "key list [ACCOUNT]",
		Handle:  g.listKeys,
	}, {
		Route: "POST /keys", Summary: "create a platform key",
		MinRole: admin.RoleAdmin, LoggedFields: keyLogged,
		Command: "key create [ACCOUNT]",
		Handle:  admin.WithBody(g.createKey),
	}, {
		Route: "DELETE /keys/:key", Summary: "revoke key :key",
		MinRole: admin.RoleAdmin, AllowBilling: true,
		Command: "key revoke KEYID",
		Handle:  g.revokeKey,
	}}
}

// mayRedirect refuses callers that must not decide where an account's callbacks go. Callbacks name
// recipients, so whoever gets them reads what only Look may.
func mayRedirect(x *admin.Request) error {
	if x.Role() == admin.RoleAdmin {
		return nil
	}
	return problem.New(problem.Forbidden,
		"only the role "+admin.RoleAdmin+" may set callback_url, as callbacks name recipients")
}

// CreateAccount is the body of POST /accounts.
type CreateAccount struct {
	ID          string `json:"id"`
	Tier        string `json:"plan"`
	Name        string `json:"name,omitzero"`
	CallbackURL string `json:"callback_url,omitzero"`
}

func (g Group) createAccount(x *admin.Request, body CreateAccount) (any, error) {
	id, err := x.ResolveAccount(body.ID)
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
	change := account.UpdateAccount{ID: x.Account, Changes: body, IfVersion: x.IfMatch()}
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
	return admin.NewList(g.State.Access.Keys(x.Account))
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
	once, wrong := httpapi.ParseIdempotencyKey(x.HTTP.Header)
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
	x.AddLogAttr("key", key.ID)
	if secret == "" {
		x.SetHeader("Idempotent-Replayed", "true")
	} else {
		x.Status = http.StatusCreated
	}
	return CreatedKey{Key: key, Secret: secret}, nil
}

func (g Group) revokeKey(x *admin.Request) (any, error) {
	revoke := account.RevokeKey{Account: x.Account, ID: x.Param("key"), IfVersion: x.IfMatch()}
	ofPlatform, _ := g.State.Access.Keys("") // only an account that does not exist is an error
	named := func(k account.Key) bool { return k.ID == revoke.ID }
	if x.Role() == admin.RoleBilling && slices.ContainsFunc(ofPlatform, named) {
		return nil, problem.New(problem.Forbidden, "this token may only revoke the keys of accounts")
	}
	return g.State.Access.RevokeKey(x.Context(), revoke)
}
