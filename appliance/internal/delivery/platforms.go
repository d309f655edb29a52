package delivery

import (
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/secret"
	"forebay/sink"
	"forebay/sink/channel/webhook"
	"forebay/wal/message"
)

// NormalizePlatformURL returns a platform's callback URL in the form in which it is proposed to
// Raft. It returns an error if this node would not send to the URL. An empty URL is valid.
func (rt *Router) NormalizePlatformURL(rawURL string) (secret.URL, error) {
	rawURL, err := rt.normalizeCallbackURL("the platform", rawURL)
	if rawURL == "" {
		return "", err
	}
	if !rt.WebhookChannel().AllowsPlatformURL(rawURL) {
		const violation = "must not have an address that is link-local, reserved or in " +
			"channels.webhook.deny_cidrs; use another address of the application"
		return "", problem.New(problem.Invalid, "the platform is not valid",
			problem.FieldError{Pointer: "#/callback_url", Detail: violation})
	}
	u, _ := message.ParseWebhookURL(rawURL, true)
	return secret.URL(u.String()), nil
}

// defaultCallbackRecipient returns where an account's callbacks go unless a message has a callback
// URL of its own; see account.Account.CallbackRecipient.
func defaultCallbackRecipient(access *raftstate.AccessControl, accountID string) string {
	acct, _ := access.AccountAndPlan(accountID)
	platform, _ := access.PlatformOf(message.AccountID(accountID))
	return acct.CallbackRecipient(platform)
}

// serviceOf returns route.Service, but maps the route to a platform to the host of the platform's
// current callback URL.
func (rt *Router) serviceOf(route sink.Route) string {
	if name, ok := webhook.PlatformOf(route); ok {
		if p, err := rt.cfg.Cluster.Access.Platform(name); err == nil && p.CallbackURL != "" {
			return webhook.ServiceNameForStoredURL(p.CallbackURL)
		}
	}
	return route.Service
}
