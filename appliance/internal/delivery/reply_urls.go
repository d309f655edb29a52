package delivery

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/failover"
	"forebay/sink/channel/gateway"
	"forebay/sink/retry"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// The token in a reply URL does not depend on the credentials at the vendor: whoever replaces those would
// not notice that every STOP is lost. An operator revokes it with a command, and an account by removing
// its settings.
//
// Before format version 5, the cluster cannot record a revocation, so the token of a shared number has a
// former form, which signs the provider's credentials. It stays valid until the first revocation.

// IsReplyToken reports whether a token authenticates the replies that an HTTP provider passes on. owner is
// the account whose number they were sent to, or "" if the provider takes no account settings. An error
// means that this node lacks the credentials, or the cluster's signing secret.
func (rt *Router) IsReplyToken(provider string, owner message.AccountID, token string) (bool, error) {
	current, err := rt.replyToken(provider, owner)
	switch {
	case errors.Is(err, message.ErrNotFound):
		return false, nil
	case err != nil:
		return false, err
	case hmac.Equal([]byte(token), []byte(current)):
		return true, nil
	case owner != "":
		return false, nil
	}

	if record := rt.cfg.Cluster.ReplyURLs.Get(provider); record != (raftstate.ReplyURL{}) {
		return hashToken(token) == record.FormerTokenHash, nil
	}
	former, err := rt.formerReplyToken(provider)
	return err == nil && hmac.Equal([]byte(token), []byte(former)), err
}

// replyToken fails with message.ErrNotFound if no token is valid.
func (rt *Router) replyToken(provider string, owner message.AccountID) (string, error) {
	if owner == "" && !rt.ActiveChannels.Load().isPerAccount(provider) {
		return rt.signReplyToken("shared reply/"+provider+"/"+rt.cfg.Cluster.ReplyURLs.Get(provider).Revision, "")
	}

	own := rt.cfg.Cluster.Access.ProviderSettings(owner, provider)
	if !own.IsSet() || !rt.MayOwnNumberAt(provider, owner) {
		return "", fmt.Errorf("read the account's settings: %w", message.ErrNotFound)
	}
	return rt.signReplyToken("account reply/"+provider+"/"+string(owner)+"/"+own.FirstRevision, owner)
}

func (rt *Router) formerReplyToken(provider string) (string, error) {
	settings := rt.ActiveChannels.Load().providers[provider].HTTP
	if settings.TokenFile != "" && settings.Token == "" {
		return "", fmt.Errorf("read %s: %w", settings.TokenFile, message.ErrUnavailable)
	}
	return rt.signReplyToken("reply/"+provider+"/"+settings.Token.Reveal(), "")
}

func (rt *Router) signReplyToken(purpose string, owner message.AccountID) (string, error) {
	mac, err := rt.tokenMAC(purpose, message.ID{})
	if err != nil {
		return "", err
	}
	return gateway.NewReplyToken(mac, string(owner)), nil
}

func hashToken(token string) string {
	hash := sha256.Sum256([]byte(token))
	return hex.EncodeToString(hash[:])
}

// hasSharedReplyURL reports whether a provider takes replies, and no account settings.
func (rt *Router) hasSharedReplyURL(name string) bool {
	provider := rt.ActiveChannels.Load().providers[name]
	return provider.HTTP.HasReplies() && !provider.IsPerAccount()
}

// replyURL returns the URL to which a provider must pass on replies, or "" if it has none.
func (rt *Router) replyURL(provider string, owner message.AccountID) string {
	token, err := rt.replyToken(provider, owner)
	if owner == "" && rt.hasSharedReplyURL(provider) && rt.cfg.Format.Current() < compat.V5 {
		token, err = rt.formerReplyToken(provider)
	}

	settings := rt.ActiveChannels.Load().providers[provider].HTTP
	publicURL := rt.cfg.Settings.RunningConfig().HTTP.PublicURL
	if !settings.HasReplies() || publicURL == "" || err != nil {
		return ""
	}
	return gateway.HookURL(publicURL, provider, token)
}

// KeepFormerReplyURLs records each provider's former token as soon as the upgrade is finalized, so that
// it outlasts the credentials. It runs until ctx is canceled. Only the Raft leader does this work.
func (rt *Router) KeepFormerReplyURLs(ctx context.Context) error {
	return retry.RunPeriodically(ctx, 0, failover.HeartbeatInterval, func() {
		if rt.cfg.Format.Current() < compat.V5 || rt.cfg.Cluster.Members.Leader() != rt.cfg.Node {
			return
		}
		for name := range rt.ActiveChannels.Load().providers {
			if !rt.hasSharedReplyURL(name) || rt.cfg.Cluster.ReplyURLs.Get(name) != (raftstate.ReplyURL{}) {
				continue
			}
			if token, err := rt.formerReplyToken(name); err == nil {
				_ = rt.cfg.Cluster.ReplyURLs.KeepFormerToken(ctx, name, hashToken(token)) // or else in the next round
			}
		}
	})
}

// RevokeReplyURLResponse is the response to POST /providers/PROVIDER/revoke-reply-url.
type RevokeReplyURLResponse struct {
	ReplyURL string `json:"reply_url,omitzero"` // the new one; a secret
	NextStep string `json:"next_step"`
}

func (a Admin) revokeReplyURL(req *admin.Request) (any, error) {
	provider, err := a.Provider(req.Param("provider"))
	switch {
	case err != nil:
		return nil, err
	case len(provider.AccountSettings) > 0:
		return nil, problem.New(problem.Invalid, "each account has its own reply URL for this provider, and revokes "+
			"it with DELETE /v1/providers/"+provider.Name)
	case !a.Router.hasSharedReplyURL(provider.Name):
		return nil, problem.New(problem.Invalid, "this provider has no reply URL")
	}

	if err := a.Cluster.ReplyURLs.Revoke(req.Context(), provider.Name); err != nil {
		return nil, err
	}
	resp := RevokeReplyURLResponse{
		NextStep: "Enter the new reply URL at the vendor now. Until then, replies and STOP are lost."}
	if req.AuthorizeSecretRead() {
		resp.ReplyURL = a.Router.replyURL(provider.Name, "")
	}
	return resp, nil
}
