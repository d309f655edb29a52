package httpapi

import (
	"context"
	"fmt"
	"net/http"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// ProviderService manages the settings that accounts supply for providers. If a client has made a
// mistake, the methods return an error that problem.FromError can convert to a response.
type ProviderService interface {
	// List returns those of the account's providers that take account settings, without ReplyURL.
	List(account message.AccountID) []ProviderView
	// Get returns one of these providers.
	Get(account message.AccountID, name string) (_ ProviderView, found bool)
	// Put replaces all of the account's values for the provider.
	Put(ctx context.Context, account message.AccountID, name string, s ProviderSettings) error
	// Remove deletes the account's values for the provider, if it has any.
	Remove(ctx context.Context, account message.AccountID, name string) error
}

// ProviderSettings is what an account supplies for a provider; see openapi.yaml.
type ProviderSettings struct {
	Values    map[string]string `json:",embed"`     // by the names in ProviderView.AccountSettings
	PerSecond *int              `json:"per_second"` // nil means the provider's rate
}

// Values of ProviderView.State.
const (
	ProviderStateUnset   = "unset"
	ProviderStateHealthy = "healthy"
	ProviderStateFailing = "failing" // the account's messages do not arrive
)

// ProviderView is the JSON representation of a provider as one account sees it; see Provider in
// openapi.yaml. It never has the token.
type ProviderView struct {
	Name            string   `json:"name"`
	Channel         string   `json:"channel"`
	AccountSettings []string `json:"account_settings"`
	// NeedsPlatformKey means that the provider cannot check whether the values are the account's.
	NeedsPlatformKey bool `json:"needs_platform_key,omitzero"`

	Username      string            `json:"username,omitzero"`
	From          string            `json:"from,omitzero"`
	PhoneNumberID string            `json:"phone_number_id,omitzero"`
	PerSecond     int               `json:"per_second,omitzero"`
	UpdatedAt     message.Timestamp `json:"updated_at,omitzero"`
	ReplyURL      string            `json:"reply_url,omitzero"` // a secret

	State        string            `json:"state"`
	FailingSince message.Timestamp `json:"since,omitzero"`
	Error        *ProviderError    `json:"error,omitzero"`
}

// ProviderError says why a provider is failing for an account.
type ProviderError struct {
	Code    string `json:"code"` // channel_auth, channel_unavailable or messages_rejected
	Message string `json:"message"`
}

func (a *API) listProviders(req *apiRequest) error {
	views := append([]ProviderView{}, a.cfg.Providers.List(req.accountID())...)
	return req.writeJSON(map[string][]ProviderView{"data": views})
}

func (a *API) findProvider(req *apiRequest) (ProviderView, error) {
	v, found := a.cfg.Providers.Get(req.accountID(), req.params.ByName("name"))
	if !found {
		return v, problem.New(problem.NotFound, "The account has no such provider that takes "+
			"settings. GET /v1/providers lists those that do.")
	}
	return v, nil
}

func (a *API) getProvider(req *apiRequest) error {
	v, err := a.findProvider(req)
	if err != nil {
		return err
	}
	if v.ReplyURL != "" {
		req.markSecretRead("read the reply URL of provider " + v.Name)
	}
	return req.writeJSON(v)
}

// findProviderToChange is like findProvider, but also checks that the request may change the
// settings, and sets the action for the audit log.
func (a *API) findProviderToChange(req *apiRequest, verb string) (name string, _ error) {
	v, err := a.findProvider(req)
	if err != nil {
		return "", err
	}
	if v.NeedsPlatformKey && !req.principal.IsPlatformKey {
		return "", forbiddenProblem("Only a platform key may change these settings, because all " +
			"accounts use the operator's credentials at this provider.")
	}
	req.audit.action = verb + " the settings of provider " + v.Name
	return v.Name, nil
}

func (a *API) putProviderSettings(req *apiRequest) error {
	var settings ProviderSettings
	size, err := req.readJSON(&settings)
	if err != nil {
		return err
	}
	name, err := a.findProviderToChange(req, "replace")
	if err != nil {
		return err
	}
	err = a.admission.withStorageQuota(req, size, func() error {
		return a.cfg.Providers.Put(req.r.Context(), req.accountID(), name, settings)
	})
	if err != nil {
		return fmt.Errorf("replace provider settings: %w", err)
	}
	return a.getProvider(req)
}

func (a *API) removeProviderSettings(req *apiRequest) error {
	name, err := a.findProviderToChange(req, "remove")
	if err != nil {
		return err
	}
	if err := a.cfg.Providers.Remove(req.r.Context(), req.accountID(), name); err != nil {
		return fmt.Errorf("remove provider settings: %w", err)
	}
	req.writeResponse(http.StatusNoContent, nil)
	return nil
}
