package transfer

import (
	"cmp"
	"encoding/hex"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/limiter"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// Each export function in this file is followed by its inverse, a toStored method.
// TestEveryStoredFieldIsExportedOrExempt fails if such a pair misses a field.

func exportIdentity(id message.AccountID) Identity {
	return Identity{ID: id.Name().String(), Generation: account.Generation(id)}
}

func (i Identity) toStored() message.AccountID {
	name, _ := message.ParseAccountName(i.ID)
	return name.ID(i.Generation)
}

func exportPlan(p *account.Plan) Plan {
	return Plan{
		Name:            p.Name,
		Limits:          Limits(account.OverridesFromPlan(*p, account.OverridableLimits())),
		HighestPriority: p.HighestPriority,
		Mode:            p.Mode,
		Channels:        p.Channels,
		TextRetention:   time.Duration(p.MessageTextRetention).String(),
		Providers:       p.Providers,
	}
}

// toStored applies the defaults and the rules for a plan in the configuration.
func (p Plan) toStored(cfg config.Config) (account.Plan, []problem.FieldError) {
	values := jsonFields(p)
	delete(values, "name")
	return config.ParsePlan(p.Name, values, cfg)
}

// jsonFields returns the JSON object for one of the format's types, which can always be encoded.
func jsonFields(object any, options ...json.Options) (fields map[string]any) {
	encoded, _ := json.Marshal(object, options...)
	_ = json.Unmarshal(encoded, &fields)
	return fields
}

// exportSigningSecret omits a previous secret that has expired, because its key may be gone.
func exportSigningSecret(s secret.Signing) SigningSecret {
	exported := SigningSecret{Current: s.Secret, RotatedAt: s.RotatedAt}
	if time.Now().Before(s.PreviousExpiresAt) {
		exported.Previous, exported.PreviousExpiresAt = s.Previous, s.PreviousExpiresAt
	}
	return exported
}

// toStored takes an empty owner for the secret of a platform or an endpoint.
func (s SigningSecret) toStored(owner message.AccountID) secret.Signing {
	return secret.Signing{Account: string(owner), Secret: s.Current, RotatedAt: s.RotatedAt.UTC(),
		Previous: s.Previous, PreviousExpiresAt: s.PreviousExpiresAt.UTC()}
}

func exportPlatform(p account.Platform) Platform {
	return Platform{Prefix: p.AccountPrefix, Plan: p.Plan, CallbackURL: p.CallbackURL.Text(),
		SigningSecret: exportSigningSecret(p.Secret)}
}

func (p Platform) toStored() account.Platform {
	return account.Platform{AccountPrefix: p.Prefix, Plan: p.Plan,
		CallbackURL: secret.URL(p.CallbackURL), Secret: p.SigningSecret.toStored("")}
}

// exportAccount leaves out the objects that the account owns.
func exportAccount(r *account.StoredAccount) Account {
	return Account{
		Identity:      exportIdentity(message.AccountID(r.ID)),
		Name:          r.Name,
		Plan:          r.Plan,
		Overrides:     Limits(*cmp.Or(r.Overrides, &account.Overrides{})),
		CallbackURL:   r.CallbackURL,
		TimeZone:      r.TimeZone,
		Providers:     r.ProviderNames,
		AllowedFrom:   r.AllowedFrom,
		Suspended:     r.Suspended,
		TimesResumed:  r.UnsuspendCount,
		CreatedAt:     r.CreatedAt,
		CreatedBy:     r.CreatedBy,
		SigningSecret: exportSigningSecret(r.WebhookSecret),

		ProviderSettings: exportProviderSettings(r.ProviderSettings),
	}
}

func (a Account) toStored(id message.AccountID) *account.StoredAccount {
	settings := account.Account{
		ID:            string(id),
		Name:          a.Name,
		Plan:          a.Plan,
		CallbackURL:   a.CallbackURL,
		TimeZone:      a.TimeZone,
		ProviderNames: append([]string(nil), a.Providers...), // an empty list becomes nil
		AllowedFrom:   append([]string(nil), a.AllowedFrom...),
		Suspended:     a.Suspended,
		CreatedAt:     a.CreatedAt.UTC(),
		CreatedBy:     a.CreatedBy,
	}
	if a.Overrides != (Limits{}) {
		settings.Overrides = new(account.Overrides(a.Overrides))
	}
	stored := &account.StoredAccount{Account: settings, UnsuspendCount: a.TimesResumed,
		WebhookSecret: a.SigningSecret.toStored(id)}
	if len(a.ProviderSettings) > 0 {
		stored.ProviderSettings = map[string]account.ProviderSettings{}
	}
	for _, p := range a.ProviderSettings {
		stored.ProviderSettings[p.Provider] = p.toStored()
	}
	return stored
}

func exportProviderSettings(stored map[string]account.ProviderSettings) (list []ProviderSettings) {
	for _, name := range slices.Sorted(maps.Keys(stored)) {
		if p := stored[name]; !p.IsRemoved {
			list = append(list, ProviderSettings{Provider: name, Username: p.Username, From: p.From,
				PhoneNumberID: p.PhoneNumberID, Token: p.Token, PerSecond: p.PerSecond,
				Revision: p.Revision, FirstRevision: p.FirstRevision, UpdatedAt: p.UpdatedAt})
		}
	}
	return list
}

func (p ProviderSettings) toStored() account.ProviderSettings {
	return account.ProviderSettings{Username: p.Username, From: p.From, Token: p.Token,
		PhoneNumberID: p.PhoneNumberID, PerSecond: p.PerSecond, Revision: p.Revision,
		FirstRevision: p.FirstRevision, UpdatedAt: p.UpdatedAt.UTC()}
}

// quotaKinds describes each value of QuotaUsage.Quota.
var quotaKinds = map[string]struct {
	layout        string // of QuotaUsage.Period
	suffix        string // follows the date in limiter.QuotaUsage.Period
	unitsPerToken int64
}{
	"per_month":     {"2006-01", "", 1},
	"per_day":       {time.DateOnly, "", 1},
	"bytes_per_day": {time.DateOnly, " bytes", limiter.StorageUnitBytes},
}

func exportQuotaUsage(u limiter.QuotaUsage) (exported QuotaUsage) {
	for name, kind := range quotaKinds {
		date, ok := strings.CutSuffix(u.Period, kind.suffix)
		if ok && len(date) == len(kind.layout) {
			exported = QuotaUsage{Quota: name, Period: date, Used: u.Tokens * kind.unitsPerToken}
		}
	}
	return exported
}

func (u QuotaUsage) toStored(owner message.AccountID) *limiter.QuotaUsage {
	kind := quotaKinds[u.Quota]
	return &limiter.QuotaUsage{Account: string(owner), Period: u.Period + kind.suffix,
		Tokens: (u.Used + kind.unitsPerToken - 1) / kind.unitsPerToken}
}

func exportKey(k account.Key) Key {
	exported := Key{
		ID:         k.ID,
		Prefix:     k.AccountPrefix,
		Label:      k.Label,
		Test:       k.IsTestKey,
		Scopes:     k.Scope,
		CreatedAt:  k.CreatedAt,
		CreatedBy:  k.CreatedBy,
		LastUsedAt: k.LastUsedAt,
		ExpiresAt:  k.ExpiresAt,
		RevokedAt:  k.RevokedAt,
	}
	for _, s := range k.Secrets {
		exported.Hashes = append(exported.Hashes, KeyHash{SHA256: hex.EncodeToString(s.Hash[:]),
			PortalPublicKey: hex.EncodeToString(s.PortalLinkPublicKey[:]), ExpiresAt: s.ExpiresAt})
	}
	return exported
}

// toStored takes an empty owner for a platform key.
func (k Key) toStored(owner message.AccountID) account.Key {
	stored := account.Key{
		ID:            k.ID,
		Account:       string(owner),
		AccountPrefix: k.Prefix,
		Label:         k.Label,
		IsTestKey:     k.Test,
		Scope:         k.Scopes,
		CreatedAt:     k.CreatedAt.UTC(),
		CreatedBy:     k.CreatedBy,
		LastUsedAt:    k.LastUsedAt.UTC(),
		ExpiresAt:     k.ExpiresAt.UTC(),
		RevokedAt:     k.RevokedAt.UTC(),
	}
	if k.ExpiresAt.After(k.CreatedAt) {
		stored.TTLSeconds = int64(k.ExpiresAt.Sub(k.CreatedAt) / time.Second)
	}
	for _, h := range k.Hashes {
		s := account.HashedSecret{ExpiresAt: h.ExpiresAt.UTC()}
		s.Hash, _ = decodeHex32(h.SHA256)
		s.PortalLinkPublicKey, _ = decodeHex32(h.PortalPublicKey)
		stored.Secrets = append(stored.Secrets, s)
	}
	return stored
}

func decodeHex32(text string) (value [32]byte, ok bool) {
	decoded, err := hex.DecodeString(text)
	copy(value[:], decoded)
	return value, err == nil && len(decoded) == len(value)
}

func exportEndpoint(e *endpoint.Endpoint) Endpoint {
	return Endpoint{
		ID:                 e.ID,
		URL:                e.URL.Text(),
		Description:        e.Description,
		Types:              e.EventTypes,
		Headers:            maps.Clone(e.Headers), // File.Decrypt writes to the map
		SigningSecret:      exportSigningSecret(e.Secret),
		Ordered:            e.Ordered,
		HiddenFromPortal:   e.HiddenFromPortal,
		URLSetInPortal:     e.PublicAddressesOnly,
		HeadersSetInPortal: e.PortalHeaderNames,
		DisabledAt:         e.DisabledAt,
		DisabledReason:     e.DisabledReason,
		Version:            e.Version,
		CreatedAt:          e.CreatedAt,
		CreatedBy:          e.CreatedBy,
		UpdatedAt:          e.UpdatedAt,
		UpdatedBy:          e.UpdatedBy,
		AuthorKeys:         e.AuthorKeyIDs,
	}
}

func (e Endpoint) toStored(owner message.AccountID) *endpoint.Endpoint {
	stored := &endpoint.Endpoint{
		ID:                  e.ID,
		Account:             string(owner),
		URL:                 secret.URL(e.URL),
		Description:         e.Description,
		EventTypes:          e.Types,
		Headers:             e.Headers,
		Secret:              e.SigningSecret.toStored(""),
		Ordered:             e.Ordered,
		HiddenFromPortal:    e.HiddenFromPortal,
		PublicAddressesOnly: e.URLSetInPortal,
		PortalHeaderNames:   slices.Compact(slices.Sorted(slices.Values(e.HeadersSetInPortal))),
		Version:             e.Version,
		CreatedAt:           e.CreatedAt.UTC(),
		UpdatedAt:           cmp.Or(e.UpdatedAt, e.CreatedAt).UTC(),
	}
	stored.DisabledAt, stored.DisabledReason = e.DisabledAt.UTC(), e.DisabledReason
	stored.CreatedBy, stored.UpdatedBy, stored.AuthorKeyIDs = e.CreatedBy, e.UpdatedBy, e.AuthorKeys
	return stored
}
