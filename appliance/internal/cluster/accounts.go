// Package cluster implements the admin API operations on the replicated state.
//
//	accounts.go    accounts, API keys and webhook secrets
//	encryption.go  the encryption of stored secrets
//	members.go     cluster membership, and the routes for tokens
//	operators.go   operators and their admin tokens
//	overrides.go   the limits that an account has in place of its plan's
//	platforms.go   the callback URLs, signing secrets and plans of platforms
package cluster

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"strings"

	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/roster"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// Admin provides the admin API operations on the replicated state. All fields are required.
type Admin struct {
	RaftNode  *raftstate.Node
	Settings  config.Source
	Status    func() roster.Status // the cluster section of the node's status
	Validator Validator
	// IsMovingStore reports whether the move of the embedded store to PostgreSQL is unfinished.
	IsMovingStore  func() bool
	ConfigWarnings func() []string // see config.Warnings
}

// Validator validates values against this node's configuration, and normalizes them.
type Validator interface {
	ValidateAccountChanges(*account.FieldChanges) error
	NormalizePlatformURL(rawURL string) (secret.URL, error)
}

// The request body fields whose values may be written to the audit log.
const (
	loggableAccountFields = "plan name time_zone suspended providers allowed_from"
	loggableAPIKeyFields  = "label test scopes ttl_seconds platform prefix plan"
)

// accountChangeFields says who may change each field of an account. The billing role must not see
// messages or their recipients. Callbacks contain recipients, and a provider receives whole
// messages, so only the admin role may choose where either goes.
var accountChangeFields = access.Inputs{
	"plan name time_zone suspended":       access.AdminRole | access.BillingRole,
	"callback_url providers allowed_from": access.AdminRole,
}

var newKeyFields = access.Inputs{
	"label test scopes ttl_seconds platform prefix callback_url plan": access.AdminRole,
}

// Operations returns the admin API operations for accounts, API keys, tokens and cluster members.
func (a Admin) Operations() []admin.Operation {
	ops := slices.Concat(a.accountOperations(), a.overrideOperations(), a.keyOperations())
	return slices.Concat(ops, a.platformOperations(), a.memberOperations(), a.encryptionOperations())
}

func (a Admin) accountOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /accounts", Summary: "list the accounts",
		MinRole: admin.RoleViewer, AllowBillingRole: true,
		Command: "account list",
		Handle: func(req *admin.Request) (any, error) {
			accounts := a.RaftNode.Access.Accounts()
			for i := range accounts {
				accounts[i] = accountForCaller(req, accounts[i])
			}
			return admin.NewListResponse(accounts, nil)
		},
	}, {
		Route: "POST /accounts", Summary: "create an account",
		MinRole: admin.RoleAdmin, AllowBillingRole: true, LoggedFields: "id plan name",
		Body:    access.Inputs{"id plan name": access.AnyRole, "callback_url": access.AdminRole},
		Command: "account create ID",
		Handle:  admin.WithJSONBody(a.createAccount),
	}, {
		Route: "GET /accounts/:account", Summary: "show account :account",
		MinRole: admin.RoleViewer, AllowBillingRole: true,
		Command: "account show ID",
		Handle: func(req *admin.Request) (any, error) {
			acct, err := a.RaftNode.Access.Account(req.Account)
			return accountForCaller(req, acct), err
		},
	}, {
		Route: "PATCH /accounts/:account", Summary: "change account :account",
		MinRole: admin.RoleAdmin, AllowBillingRole: true, LoggedFields: loggableAccountFields,
		Body:    accountChangeFields,
		Headers: access.Inputs{"If-Match": access.AnyRole},
		Command: "account set ID, account suspend ID, account resume ID",
		Handle:  admin.WithJSONBody(a.updateAccount),
	}, {
		Route: "PUT /accounts/:account", Summary: "change or create account :account",
		MinRole: admin.RoleAdmin, AllowBillingRole: true, LoggedFields: loggableAccountFields,
		Body:    accountChangeFields,
		Headers: access.Inputs{"If-Match": access.AnyRole},
		Handle:  admin.WithJSONBody(a.updateAccount),
	}, {
		Route:   "GET /accounts/:account/secret",
		Summary: "read the webhook secret of account :account",
		MinRole: admin.RoleAdmin, ReturnsSensitiveData: true,
		Command: "account secret show ACCOUNT",
		Handle:  a.getWebhookSecret,
	}, {
		Route:   "POST /accounts/:account/secret",
		Summary: "rotate the webhook secret of account :account",
		MinRole: admin.RoleAdmin, NeedsConfirmation: true,
		Headers: access.Inputs{"Idempotency-Key": access.AnyRole},
		Command: "account secret rotate ACCOUNT",
		Handle:  a.rotateWebhookSecret,
	}}
}

// keyOperations returns two routes for each API key operation. One route is for the keys of an
// account. The other has no account in its path. It is for platform keys, which belong to no single
// account.
func (a Admin) keyOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /accounts/:account/keys", Summary: "list the keys of account :account",
		MinRole: admin.RoleViewer, AllowBillingRole: true,
		Command: "key list [ACCOUNT]",
		Handle:  a.listAPIKeys,
	}, {
		Route: "POST /accounts/:account/keys", Summary: "create a key for account :account",
		MinRole: admin.RoleAdmin, LoggedFields: loggableAPIKeyFields,
		Body:    newKeyFields,
		Headers: access.Inputs{"Idempotency-Key": access.AnyRole},
		Command: "key create [ACCOUNT]",
		Handle:  admin.WithJSONBody(a.createAPIKey),
	}, {
		Route: "DELETE /accounts/:account/keys/:key", Summary: "revoke key :key of account :account",
		MinRole: admin.RoleAdmin, AllowBillingRole: true,
		Headers: access.Inputs{"If-Match": access.AnyRole},
		Handle:  a.revokeAPIKey,
	}, {
		Route: "GET /keys", Summary: "list the platform keys",
		MinRole: admin.RoleViewer,
		Command: "key list [ACCOUNT]",
		Handle:  a.listAPIKeys,
	}, {
		Route: "POST /keys", Summary: "create a platform key",
		MinRole: admin.RoleAdmin, LoggedFields: loggableAPIKeyFields,
		Body:    newKeyFields,
		Headers: access.Inputs{"Idempotency-Key": access.AnyRole},
		Command: "key create [ACCOUNT]",
		Handle:  admin.WithJSONBody(a.createAPIKey),
	}, {
		Route: "DELETE /keys/:key", Summary: "revoke key :key",
		MinRole: admin.RoleAdmin, AllowBillingRole: true,
		Headers: access.Inputs{"If-Match": access.AnyRole},
		Command: "key revoke KEYID",
		Handle:  a.revokeAPIKey,
	}}
}

// CreateAccountRequest is the body of POST /accounts.
type CreateAccountRequest struct {
	ID          string `json:"id"`
	Plan        string `json:"plan"`
	Name        string `json:"name,omitzero"`
	CallbackURL string `json:"callback_url,omitzero"`
}

func (a Admin) createAccount(req *admin.Request, body CreateAccountRequest) (any, error) {
	id, err := req.ResolveAccount(body.ID)
	if err != nil {
		return nil, err
	}
	req.ResponseStatus = http.StatusCreated
	changes := account.FieldChanges{Plan: &body.Plan, Name: &body.Name, CallbackURL: &body.CallbackURL}
	return a.applyAccountUpdate(req, account.UpdateAccount{
		ID:            id,
		IfVersion:     "0", // the version of an account that does not exist
		WebhookSecret: secret.GenerateSigningSecret(),
		FieldChanges:  changes,
	})
}

// updateAccount handles PATCH and PUT on an account. PUT creates the account if it does not exist.
func (a Admin) updateAccount(req *admin.Request, body account.FieldChanges) (any, error) {
	cmd := account.UpdateAccount{ID: req.Account, FieldChanges: body, IfVersion: req.IfMatch()}
	if req.HTTP.Method == http.MethodPut {
		cmd.WebhookSecret = secret.GenerateSigningSecret()
	}
	if _, err := a.RaftNode.Access.Account(req.Account); err != nil {
		req.ResponseStatus = http.StatusCreated
	}
	return a.applyAccountUpdate(req, cmd)
}

func (a Admin) applyAccountUpdate(req *admin.Request, cmd account.UpdateAccount) (any, error) {
	if err := a.Validator.ValidateAccountChanges(&cmd.FieldChanges); err != nil {
		return nil, err
	}
	// A plan can name providers too, so a change of plan must not bypass the rule for "providers"
	// in accountChangeFields.
	cmd.KeepPlanProviders = req.Role() != admin.RoleAdmin
	acct, err := a.RaftNode.Access.UpdateAccount(req.Context(), cmd)
	return accountForCaller(req, acct), err
}

// accountForCaller masks the path and query of the account's callback URL, unless the caller may
// read secrets. Those parts of the URL may contain the receiver's credentials.
func accountForCaller(req *admin.Request, acct account.Account) account.Account {
	if acct.CallbackURL != "" && !req.AuthorizeSecretRead() {
		acct.CallbackURL = message.Secret(acct.CallbackURL).String()
	}
	return acct
}

// WebhookSecretResponse is the response to GET /accounts/ID/secret and /platforms/NAME/secret.
type WebhookSecretResponse struct {
	message.WebhookSecret `json:",embed"`
	TestSecret            string `json:"test_secret"` // signs the callbacks of test messages
}

func (a Admin) getWebhookSecret(req *admin.Request) (any, error) {
	secret, err := a.RaftNode.Access.WebhookSecret(req.Account)
	return WebhookSecretResponse{secret, secret.DeriveTestSecret().Secret}, err
}

func (a Admin) rotateWebhookSecret(req *admin.Request) (any, error) {
	if err := rotateSecret(req, req.Account, a.RaftNode.Access.RotateWebhookSecret); err != nil {
		return nil, err
	}
	return a.RaftNode.Access.WebhookSecret(req.Account)
}

// rotateSecret calls rotate with the request's idempotency key and confirmation. owner is an
// account or a platform.
func rotateSecret[T any](
	req *admin.Request, owner T, rotate func(context.Context, T, raftstate.Rotation) (bool, error),
) error {
	key, keyProblem := httpapi.ParseIdempotencyKey(req.HTTP.Header)
	if keyProblem != nil {
		return keyProblem
	}
	rotation := raftstate.Rotation{IdempotencyKey: key, Confirm: req.Confirm}
	replayed, err := rotate(req.Context(), owner, rotation)
	if replayed {
		req.SetHeader("Idempotent-Replayed", "true")
	}
	req.ResponseStatus = http.StatusCreated
	return err
}

func (a Admin) listAPIKeys(req *admin.Request) (any, error) {
	return admin.NewListResponse(a.RaftNode.Access.Keys(req.Account))
}

// CreateKeyRequest is the body of POST /accounts/ID/keys and, for platform keys, of POST /keys.
type CreateKeyRequest struct {
	Label  string `json:"label,omitzero"`
	IsTest bool   `json:"test,omitzero"`
	Scope  string `json:"scopes,omitzero"` // such as account.ScopeSend; empty means all scopes
	// 0 means that the key is valid until it is revoked.
	TTLSeconds int64 `json:"ttl_seconds,omitzero"`
	// IsPlatformKey must be true when creating a platform key, and false when creating an account's
	// key.
	IsPlatformKey bool `json:"platform,omitzero"`
	// AccountPrefix restricts a platform key, which can act for many accounts, to the accounts
	// whose names start with this prefix.
	AccountPrefix string `json:"prefix,omitzero"`
	// If CallbackURL or Plan is set, the account.Platform for AccountPrefix is created too. If that
	// platform exists, it must already have these values.
	CallbackURL string `json:"callback_url,omitzero"`
	Plan        string `json:"plan,omitzero"`
}

// CreateKeyResponse is the response to a CreateKeyRequest. Secret is the key's plaintext, which no
// other response reveals. Secret is omitted if the request repeats an earlier one that already
// created the key.
type CreateKeyResponse struct {
	account.Key
	Secret string `json:"key,omitzero"`
	// CallbackSecret is the platform's signing secret. It accompanies Secret if the request has a
	// callback URL or a plan.
	CallbackSecret string `json:"callback_secret,omitzero"`
}

// createAPIKey creates an API key. Repeating a request with the same Idempotency-Key header does
// not create a second API key. Only the first response contains the API key's plaintext.
func (a Admin) createAPIKey(req *admin.Request, body CreateKeyRequest) (any, error) {
	idempotencyKey, keyProblem := httpapi.ParseIdempotencyKey(req.HTTP.Header)
	if keyProblem != nil {
		return nil, keyProblem
	}
	if body.IsPlatformKey != (req.Account == "") {
		return nil, problem.New(problem.Invalid,
			"specify either an account, or --platform for a key that is valid for all accounts")
	}

	template := account.Key{
		ID:            idempotencyKey,
		Account:       string(req.Account),
		Label:         body.Label,
		IsTestKey:     body.IsTest,
		Scope:         body.Scope,
		TTLSeconds:    body.TTLSeconds,
		AccountPrefix: body.AccountPrefix,
	}

	var response CreateKeyResponse
	var err error
	if body.CallbackURL != "" || body.Plan != "" {
		response, err = a.createKeyWithPlatform(req, template, body)
	} else {
		response.Key, response.Secret, err = a.RaftNode.Access.CreateKey(req.Context(), template)
	}
	if err != nil {
		return nil, err
	}

	req.AddLogAttr("key", response.ID)
	if response.Secret == "" {
		req.SetHeader("Idempotent-Replayed", "true")
	} else {
		req.ResponseStatus = http.StatusCreated
	}
	return response, nil
}

func (a Admin) revokeAPIKey(req *admin.Request) (any, error) {
	cmd := account.RevokeKey{Account: req.Account, ID: req.Param("key"), IfVersion: req.IfMatch()}
	platformKeys, _ := a.RaftNode.Access.Keys("") // cannot fail: the platform record always exists
	isTarget := func(k account.Key) bool { return k.ID == cmd.ID }
	if req.Role() == admin.RoleBilling && slices.ContainsFunc(platformKeys, isTarget) {
		return nil, problem.New(problem.Forbidden, "this token may revoke only account keys, not "+
			"platform keys")
	}

	key, err := a.RaftNode.Access.RevokeKey(req.Context(), cmd)
	if err != nil {
		return nil, err
	}

	var owner message.AccountID // stays empty for a platform key
	if name, isAccountName := message.ParseAccountName(key.Account); isAccountName {
		owner = a.RaftNode.Access.CurrentAccountID(name)
	}

	response := RevokeKeyResponse{Key: key}
	for _, e := range a.RaftNode.Endpoints.AuthoredBy(key.ID, owner) {
		v := AuthoredEndpoint{ID: e.ID, Account: message.AccountID(e.Account).Name().String(),
			State: e.State(), CreatedBy: e.CreatedBy, UpdatedBy: e.UpdatedBy,
			UpdatedAt: message.Timestamp{Time: e.UpdatedAt}}
		if req.Role() != admin.RoleBilling { // the billing role may not see recipients
			v.Host = httpapi.NewEndpointView(e).Host
		}
		response.Endpoints = append(response.Endpoints, v)
	}

	response.ProviderSettings = a.listExposedProviderSettings(&key, owner, req.Role())
	return response, nil
}

// listExposedProviderSettings returns the provider settings to which a key has had access. key is
// in the form of Key.ForDisplay, and owner is empty for a platform key.
//
// Who has changed the settings does not matter: a key that has only read them knows the reply URL.
func (a Admin) listExposedProviderSettings(
	key *account.Key, owner message.AccountID, role string,
) (list []ExposedProviderSettings) {
	if key.IsTestKey || (key.Scope != "" && key.Scope != account.ScopeProviders) {
		return nil
	}

	ids := []message.AccountID{owner}
	if prefix, isPlatformKey := strings.CutSuffix(key.Account, "*"); isPlatformKey {
		ids = slices.DeleteFunc(a.RaftNode.Access.AccountIDs(), func(id message.AccountID) bool {
			return !strings.HasPrefix(id.Name().String(), prefix)
		})
		slices.Sort(ids)
	}

	for _, id := range ids {
		byProvider := a.RaftNode.Access.AllProviderSettings(id)
		for _, provider := range slices.Sorted(maps.Keys(byProvider)) {
			s := byProvider[provider]
			if !s.IsSet() {
				continue
			}

			v := ExposedProviderSettings{Account: id.Name().String(), Provider: provider,
				Breaker:   account.ProviderService(provider, id),
				UpdatedAt: message.Timestamp{Time: s.UpdatedAt}}
			if role != admin.RoleBilling {
				v.Username, v.From, v.PhoneNumberID = s.Username, s.From, s.PhoneNumberID
			}
			list = append(list, v)
		}
	}

	return list
}

// RevokeKeyResponse is the response to the revocation of an API key. Endpoints lists the endpoints
// that the key or its portal links have ever created or changed. They keep receiving events, so an
// operator must review them if the key has leaked. The same goes for ProviderSettings, which lists
// the settings that the key could read and change.
type RevokeKeyResponse struct {
	account.Key
	Endpoints        []AuthoredEndpoint        `json:"endpoints"`
	ProviderSettings []ExposedProviderSettings `json:"provider_settings"`
}

// ExposedProviderSettings describes an account's settings for a provider, to which a revoked key
// has had access. It has neither the token nor the reply URL.
type ExposedProviderSettings struct {
	Account  string `json:"account"`
	Provider string `json:"provider"`
	// Breaker names the circuit breaker that holds the messages that would use the settings.
	Breaker string `json:"breaker"`
	// The values are omitted for the billing role.
	Username      string            `json:"username,omitzero"`
	From          string            `json:"from,omitzero"`
	PhoneNumberID string            `json:"phone_number_id,omitzero"`
	UpdatedAt     message.Timestamp `json:"updated_at"`
}

// AuthoredEndpoint is an endpoint that a revoked key has created or changed.
type AuthoredEndpoint struct {
	ID        string            `json:"id"`
	Account   string            `json:"account"`
	Host      string            `json:"host,omitzero"` // omitted for the billing role
	State     string            `json:"state"`
	CreatedBy account.Actor     `json:"created_by"`
	UpdatedBy account.Actor     `json:"updated_by"`
	UpdatedAt message.Timestamp `json:"updated_at"`
}
