package delivery

import (
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// normalizeCallbackURL returns a callback URL in the form in which it is stored. It returns an
// error if the URL would not be a valid webhook recipient. The error text starts with owner, such
// as "the account".
func (rt *Router) normalizeCallbackURL(owner, rawURL string) (string, error) {
	rawURL = message.TrimAddress(rawURL)
	if rawURL == "" {
		return "", nil
	}
	allowHTTP := rt.cfg.Settings.RunningConfig().Channels.Webhook.AllowHTTP
	if _, violation := message.ParseWebhookURL(rawURL, allowHTTP); violation != "" {
		if _, problemIfHTTPAllowed := message.ParseWebhookURL(rawURL, true); problemIfHTTPAllowed == "" {
			violation += ", because channels.webhook.allow_http is false"
		}
		return "", problem.New(problem.Invalid, owner+" is not valid",
			problem.FieldError{Pointer: "#/callback_url", Detail: violation})
	}
	return rawURL, nil
}

// ValidateAccountChanges validates the account changes whose validity depends on this node's
// configuration: the callback URL, the allowed From addresses and the provider names. It also
// normalizes the first two in c.
func (rt *Router) ValidateAccountChanges(c *account.FieldChanges) error {
	if c.CallbackURL != nil {
		callbackURL, err := rt.normalizeCallbackURL("the account", *c.CallbackURL)
		if err != nil {
			return err
		}
		c.CallbackURL = &callbackURL
	}
	if c.AllowedFrom != nil {
		allowedFrom, err := rt.normalizeAccountAllowedFrom(*c.AllowedFrom)
		if err != nil {
			return err
		}
		c.AllowedFrom = &allowedFrom
	}
	if c.Providers == nil {
		return nil
	}
	for _, name := range *c.Providers {
		if _, ok := rt.ActiveChannels.Load().providers[name]; !ok {
			return unknownProviderProblem(name)
		}
	}
	return nil
}

// AccountWeight returns an account's weight in fair scheduling. The weight depends on the rate
// limit of the account's plan. It is 1 below 1,000 requests per minute, 2 from 1,000, 4 from
// 10,000, and so on.
func (rt *Router) AccountWeight(accountID string) int {
	weight := 1
	if _, plan := rt.cfg.Cluster.Access.AccountAndPlan(accountID); plan != nil {
		for rate := plan.RequestsPerMinute; rate >= 1000; rate /= 10 {
			weight *= 2
		}
	}
	return weight
}

// IsAccountSuspended implements dispatch.Policy.
func (rt *Router) IsAccountSuspended(accountID string) bool {
	acct, _ := rt.cfg.Cluster.Access.AccountAndPlan(accountID)
	return acct.Suspended
}

// IsAccountDeleted implements sink.Router.
func (rt *Router) IsAccountDeleted(accountID string) bool {
	return rt.cfg.Cluster.Access.IsAccountDeleted(message.AccountID(accountID))
}
