package transfer

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

const maxCount = 1 << 53 // larger numbers are not exact in every JSON parser (RFC 7493)

// location identifies an object in a File.
type location struct {
	pointer string // a JSON Pointer as a URI fragment (RFC 6901), such as "#/accounts/3"
	account string // the valid name of the account that owns the object, or ""
}

var fileRoot = location{pointer: "#"}

func (l location) element(list string, index int) location {
	return location{fmt.Sprintf("%s/%s/%d", l.pointer, list, index), l.account}
}

func (l location) field(name string) location { return location{l.pointer + "/" + name, l.account} }

func accountLocation(index int, a *Account) location {
	name, _ := message.ParseAccountName(a.ID)
	return location{fileRoot.element("accounts", index).pointer, name.String()}
}

// fileErrors collects the reasons why a file cannot be imported.
type fileErrors struct {
	first []problem.FieldError
	count int
}

func (e *fileErrors) add(at location, detail string) {
	if at.account != "" {
		detail += " (account " + at.account + ")"
	}
	if e.count++; e.count <= problem.MaxErrors {
		e.first = append(e.first, problem.FieldError{Pointer: at.pointer, Detail: detail})
	}
}

// untilFull iterates over list until e has more errors than it can report.
func untilFull[T any](e *fileErrors, list []T) iter.Seq2[int, T] {
	return func(yield func(int, T) bool) {
		for i, element := range list {
			if e.count > problem.MaxErrors || !yield(i, element) {
				return
			}
		}
	}
}

func (e *fileErrors) require(ok bool, at location, rule string) {
	if !ok {
		e.add(at, rule)
	}
}

// addFields adds errors whose pointers are relative to the object at the given location.
func (e *fileErrors) addFields(at location, fields []problem.FieldError) {
	for _, f := range fields {
		e.add(at.field(strings.TrimPrefix(f.Pointer, "#/")), f.Detail)
	}
}

// addError adds the problem or rejection err, unless err is nil.
func (e *fileErrors) addError(at location, err error) {
	switch p, isProblem := problem.FromError(err); {
	case err == nil:
	case !isProblem:
		e.add(at, "cannot be imported: "+err.Error())
	case len(p.Errors) == 0:
		e.add(at, "cannot be imported: "+p.Detail)
	default:
		e.addFields(at, p.Errors)
	}
}

func (e *fileErrors) toProblem() error {
	if e.count == 0 {
		return nil
	}
	detail := "nothing was imported"
	if e.count > len(e.first) {
		detail += fmt.Sprintf("; these are the first %d errors", len(e.first))
	}
	return problem.New(problem.Invalid, detail, e.first...)
}

// validator applies to a file the rules that the APIs apply to new objects.
type validator struct {
	fileErrors
	admin       Admin
	pointerByID map[string]string // where each object first occurs
}

// validate checks a decrypted file, and normalizes its URLs and addresses in place.
func (a Admin) validate(f *File) error {
	v := &validator{admin: a, pointerByID: map[string]string{}}
	for i, p := range untilFull(&v.fileErrors, f.Plans) {
		at := fileRoot.element("plans", i)
		v.checkUnique(at, "plan", p.Name)
		_, invalidFields := p.toStored(a.Settings.RunningConfig())
		v.addFields(at, invalidFields)
	}
	for i := range untilFull(&v.fileErrors, f.Platforms) {
		v.checkPlatform(fileRoot.element("platforms", i), &f.Platforms[i])
	}
	for i, k := range untilFull(&v.fileErrors, f.PlatformKeys) {
		v.checkKey(fileRoot.element("platform_keys", i), k, "")
	}
	for i, deleted := range untilFull(&v.fileErrors, f.DeletedAccounts) {
		at := fileRoot.element("deleted_accounts", i)
		v.checkIdentity(at, deleted.Identity)
		v.checkSigningSecret(at, deleted.SigningSecret)
	}
	for i := range untilFull(&v.fileErrors, f.Accounts) {
		v.checkAccount(accountLocation(i, &f.Accounts[i]), &f.Accounts[i])
	}
	return v.toProblem()
}

func (v *validator) checkUnique(at location, kind, id string) (isUnique bool) {
	first, found := v.pointerByID[kind+" "+id]
	if found {
		v.add(at, "is a duplicate of "+strings.TrimPrefix(first, "#/"))
	} else {
		v.pointerByID[kind+" "+id] = at.pointer
	}
	return !found
}

func (v *validator) checkIdentity(at location, i Identity) (isUnique bool) {
	v.require(message.ValidAccountName(i.ID), at.field("id"), message.AccountNameRuleText)
	v.require(i.Generation >= 1, at.field("generation"), "must be at least 1")
	return v.checkUnique(at, "identity", fmt.Sprint(i))
}

func (v *validator) checkSigningSecret(owner location, s SigningSecret) {
	const rule = "must be whsec_ followed by 24 to 64 Base64-encoded bytes"
	isValid := func(t secret.Text) bool {
		return t != "" && endpoint.RotateSecret{Secret: t}.Validate() == nil
	}
	at := owner.field("signing_secret")
	v.require(isValid(s.Current), at.field("current"), rule)
	if s.Previous != "" || !s.PreviousExpiresAt.IsZero() {
		v.require(isValid(s.Previous), at.field("previous"), rule)
	}
}

func (v *validator) checkPlatform(at location, p *Platform) {
	v.checkUnique(at, "platform", p.Prefix)
	v.require(p.Prefix == "" || message.ValidAccountName(p.Prefix), at.field("prefix"),
		"must be a prefix of account names")
	v.checkSigningSecret(at, p.SigningSecret)
	url, err := v.admin.Validator.NormalizePlatformURL(string(p.CallbackURL))
	p.CallbackURL = url.Text()
	v.addError(at, err)
}

func (v *validator) checkAccount(at location, a *Account) {
	if v.checkIdentity(at, a.Identity) {
		v.checkUnique(at, "account", a.ID)
	}
	v.require(!a.CreatedAt.IsZero(), at.field("created_at"), "is required")
	v.checkSigningSecret(at, a.SigningSecret)

	fields := account.FieldChanges{Plan: &a.Plan, Name: &a.Name, CallbackURL: &a.CallbackURL,
		TimeZone: &a.TimeZone, Providers: &a.Providers, AllowedFrom: &a.AllowedFrom}
	v.addError(at, v.admin.Validator.ValidateAccountChanges(&fields))
	v.addError(at, account.UpdateAccount{FieldChanges: fields}.Validate())
	a.CallbackURL, a.AllowedFrom = *fields.CallbackURL, *fields.AllowedFrom
	if a.Overrides != (Limits{}) {
		v.checkOverrides(at.field("overrides"), a.Overrides)
	}

	for i, u := range untilFull(&v.fileErrors, a.QuotaUsage) {
		v.checkQuotaUsage(at.element("quota_usage", i), u)
	}
	for i, k := range untilFull(&v.fileErrors, a.Keys) {
		v.checkKey(at.element("keys", i), k, a.Identity.toStored())
	}
	for i := range untilFull(&v.fileErrors, a.Endpoints) {
		v.checkEndpoint(at.element("endpoints", i), &a.Endpoints[i])
	}
	for i, p := range untilFull(&v.fileErrors, a.ProviderSettings) {
		at := at.element("provider_settings", i)
		v.checkUnique(at, "provider settings", at.account+" "+p.Provider)
		v.require(p.Revision != "", at.field("revision"), "is required")
		v.addError(at, v.admin.Validator.ValidateProviderSettings(p.Provider, p.toStored()))
	}
}

// checkOverrides checks the overrides as part of a minimal plan, as the admin API does.
func (v *validator) checkOverrides(at location, l Limits) {
	for _, required := range []**int{&l.RequestsPerMinute, &l.Burst, &l.MaxConcurrent} {
		*required = cmp.Or(*required, new(1))
	}
	_, invalidFields := Plan{Name: "overrides", Limits: l}.toStored(v.admin.Settings.RunningConfig())
	v.addFields(at, invalidFields)
}

func (v *validator) checkQuotaUsage(at location, u QuotaUsage) {
	kind, isKnown := quotaKinds[u.Quota]
	if !isKnown {
		v.add(at.field("quota"), "must be per_month, per_day or bytes_per_day")
		return
	}
	v.checkUnique(at, u.Quota, at.account+" "+u.Period)
	_, err := time.Parse(kind.layout, u.Period)
	v.require(err == nil, at.field("period"), "must have the form "+kind.layout)
	v.require(u.Used >= 0 && u.Used < maxCount, at.field("used"), "must be between 0 and 2^53")
}

func (v *validator) checkKey(at location, k Key, owner message.AccountID) {
	v.checkUnique(at, "key", k.ID)
	v.require(account.IsKeyID(k.ID), at.field("id"), "must be 12 characters from a-z and 2-7")
	v.require(!k.CreatedAt.IsZero(), at.field("created_at"), "is required")
	v.require(len(k.Hashes) > 0 && len(k.Hashes) <= account.MaxSecretsPerKey, at.field("hashes"),
		fmt.Sprintf("must have 1 to %d entries", account.MaxSecretsPerKey))
	for i, h := range k.Hashes {
		const rule = "must be 64 hexadecimal digits"
		_, ok := decodeHex32(h.SHA256)
		v.require(ok, at.element("hashes", i).field("sha256"), rule)
		_, ok = decodeHex32(h.PortalPublicKey)
		v.require(ok, at.element("hashes", i).field("portal_public_key"), rule)
	}
	v.addError(at, k.toStored(owner).Validate())
}

var disabledReasons = []string{endpoint.DisabledByAccount, endpoint.DisabledByOperator,
	endpoint.DisabledAfterHTTP410, endpoint.DisabledAfterFailures}

func (v *validator) checkEndpoint(at location, e *Endpoint) {
	v.checkUnique(at, "endpoint", e.ID)
	v.require(endpoint.IsID(e.ID), at.field("id"), "must be ep_ and 16 characters from a-z and 2-7")
	v.require(!e.CreatedAt.IsZero(), at.field("created_at"), "is required")
	v.require(e.Version > 0 && e.Version < maxCount, at.field("version"),
		"must be between 1 and 2^53")
	v.checkSigningSecret(at, e.SigningSecret)
	if !e.DisabledAt.IsZero() || e.DisabledReason != "" {
		v.require(!e.DisabledAt.IsZero(), at.field("disabled_at"), "is required with a reason")
		v.require(slices.Contains(disabledReasons, e.DisabledReason), at.field("disabled_reason"),
			"must be one of "+strings.Join(disabledReasons, ", "))
	}
	for _, name := range slices.Sorted(maps.Keys(e.Headers)) {
		canonical := http.CanonicalHeaderKey(name)
		v.require(name == canonical, at.field("headers/"+name), "must be written "+canonical)
	}
	for i, name := range e.HeadersSetInPortal {
		v.require(e.Headers[name] != "", at.element("headers_set_in_portal", i),
			"must be the name of one of the headers")
	}
	settings := endpoint.Endpoint{Description: e.Description, EventTypes: e.Types,
		Headers: e.Headers}
	v.addError(at, settings.Validate())
	url, err := v.admin.Validator.NormalizeEndpointURL(secret.URL(e.URL), e.URLSetInPortal)
	e.URL = url.Text()
	v.addError(at, err)
}
