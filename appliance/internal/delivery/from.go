package delivery

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// CheckFrom implements httpapi.MessageRouter. The address must be allowed on the message's
// provider and on the whole chain of fallback providers. Otherwise a missing permission would
// first be noticed during an outage.
//
// Any address is allowed if no provider is configured, as in capture mode, where nothing is sent.
func (rt *Router) CheckFrom(m *message.Message) (violation string) {
	if m.Parts == nil || m.Parts.From == "" {
		return ""
	}
	providers := rt.ActiveChannels.Load().providers
	name, role := rt.providerFor(m), "provider"
	for range len(providers) { // bounded, because the chain may contain a cycle
		provider, isConfigured := providers[name]
		if !isConfigured {
			break
		}
		if !provider.Email.AllowsFrom(m.Parts.From, rt.AccountAllowedFrom(m.Account, name)) {
			return fmt.Sprintf("is not allowed for this account on the %s %q; ask the operator "+
				"to add the address or its domain to allowed_from", role, name)
		}
		name, role = provider.Fallback, "fallback provider"
	}
	return ""
}

// SenderName returns the display name, or else the address, in the From header of an email that has
// an unsubscribe link. It returns "" if the email's content or its provider no longer exists.
func (rt *Router) SenderName(m *message.Message) string {
	if m.Parts == nil {
		return ""
	}
	if m.Parts.From != "" {
		from, _ := message.ParseFrom(m.Parts.From) // validated when m was accepted
		return cmp.Or(from.Name, from.Address)
	}
	provider := rt.ActiveChannels.Load().providers[rt.providerFor(m)]
	from, err := message.ParseMailbox(provider.Email.From)
	if err != nil {
		return ""
	}
	return cmp.Or(from.Name, from.Address)
}

// AccountAllowedFrom returns the addresses and domains that an account's allowed_from field lists
// for one provider.
func (rt *Router) AccountAllowedFrom(accountID, provider string) (entries []string) {
	acct, _ := rt.cfg.Cluster.Access.AccountAndPlan(accountID)
	for _, item := range acct.AllowedFrom {
		if entry, ok := strings.CutPrefix(item, provider+":"); ok {
			entries = append(entries, entry)
		}
	}
	return entries
}

// normalizeAccountAllowedFrom returns the canonical form of an account's allowed_from field, or a
// problem.Invalid error.
func (rt *Router) normalizeAccountAllowedFrom(list []string) ([]string, error) {
	providers := rt.ActiveChannels.Load().providers
	items := slices.Clone(list)
	for i, item := range items {
		provider, entry, _ := strings.Cut(strings.TrimSpace(item), ":")
		entry = message.NormalizeAllowedFrom(entry)
		if entry == "" || providers[provider].Channel != message.ChannelEmail.String() {
			const violation = "must be the name of an email provider, a colon, " +
				"and an address or a domain, as in email:acme.example"
			return nil, problem.New(problem.Invalid, "the account is not valid",
				problem.FieldError{Pointer: fmt.Sprint("#/allowed_from/", i), Detail: violation})
		}
		items[i] = provider + ":" + entry
	}
	slices.Sort(items)
	return slices.Compact(items), nil
}
