package raftstate

import (
	"context"
	"crypto/rand"
	"errors"
	"maps"

	"forebay/wal/compat"
)

// ReplyURL says which URLs an HTTP provider may pass on replies to. It has no secret. The zero value is
// that of a provider that the cluster has no record of.
type ReplyURL struct {
	// Revision is part of what the URL's token signs. It is empty until the first revocation.
	Revision string `json:"revision,omitzero"`
	// FormerTokenHash is a hash of the token that was handed out before format version 5, which cannot be
	// derived again once the provider's credentials change. A revocation clears it.
	FormerTokenHash string `json:"former_token_hash,omitzero"`
}

// setReplyURL is the command that revokes a provider's URLs, or records its former token. The second
// has no effect on a provider that has a record.
type setReplyURL struct {
	Provider string   `json:"provider"`
	URL      ReplyURL `json:"url"`
}

func (c setReplyURL) Validate() error {
	if c.Provider == "" || (c.URL.Revision == "") == (c.URL.FormerTokenHash == "") {
		return errors.New("a reply URL needs a provider, and either a revision or a former token")
	}
	return nil
}

func (m *fsm) applySetReplyURL(c setReplyURL) any {
	if _, exists := m.ReplyURLs[c.Provider]; exists && c.URL.Revision == "" {
		return nil
	}

	urls := map[string]ReplyURL{}
	maps.Copy(urls, m.ReplyURLs)
	urls[c.Provider] = c.URL
	return withAccountsLock(m, func() any { m.ReplyURLs = urls; return nil })
}

// repeatRevocation gives s, the state from a backup, a provider's later revision, unless that is empty. A
// backup from before format version 5 cannot hold one.
func (s *state) repeatRevocation(provider, revision string) {
	if revision == "" || s.Version < compat.V5 {
		return
	}
	if s.ReplyURLs == nil {
		s.ReplyURLs = map[string]ReplyURL{}
	}
	s.ReplyURLs[provider] = ReplyURL{Revision: revision}
}

// ReplyURLs manages the reply URLs of the providers that take no account settings. Changes need format
// version 5.
type ReplyURLs struct{ state *replicatedState }

// Get returns this node's view of a provider's URLs.
func (r *ReplyURLs) Get(provider string) ReplyURL {
	m := r.state.fsmForReads.Load()
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	return m.ReplyURLs[provider]
}

// KeepFormerToken sets a provider's FormerTokenHash, unless the provider has a record.
func (r *ReplyURLs) KeepFormerToken(ctx context.Context, provider, hash string) error {
	return r.state.executeCommand(ctx, "set_reply_url", setReplyURL{provider, ReplyURL{FormerTokenHash: hash}})
}

// Revoke ends all URLs that a provider has had.
func (r *ReplyURLs) Revoke(ctx context.Context, provider string) error {
	return r.state.executeCommand(ctx, "set_reply_url", setReplyURL{provider, ReplyURL{Revision: rand.Text()}})
}
