package monitor

import (
	"fmt"
	"slices"
)

// checkArrivals raises an alert for each provider whose messages do not arrive. Package delivery
// has the rule.
func (e *alertRuleEvaluator) checkArrivals() {
	for _, c := range e.Channels {
		switch f := c.Failure; {
		case f.Text == "", e.hasAlertForCause(c.Name):
		case e.isForcedOpen(c.Name) && !c.HasUnforcedFallback: // an operator has stopped them
		case f.Account == "":
			e.raiseAlert("messages_rejected", "subject", c.Name, "failure", formatDetailSuffix(f.Text))
		default:
			e.raiseAlert("messages_rejected/account", "subject", c.Name+"/"+f.Account,
				"provider", c.Name, "name", f.Account, "failure", formatDetailSuffix(f.Text))
		}
	}
}

// hasAlertForCause reports whether a critical alert already says why a provider's messages do not
// arrive. No alert replaces one that has been sent, because operators would be told of a
// resolution.
func (e *alertRuleEvaluator) hasAlertForCause(provider string) bool {
	in := e.incidents[alertKey{"messages_rejected", provider}]
	isSent := in != nil && in.queuedSeverity != ""
	return !isSent && slices.ContainsFunc(e.alerts, func(a Alert) bool {
		isCause := (a.Name == "channel_stopped" && a.Subject == provider) ||
			(a.Name == "messages_waiting" && a.Subject == "database")
		return isCause && a.Severity == SeverityCritical && e.notifies(a.Name)
	})
}

// checkWebhooks raises an alert if most webhook receivers are failing. A few always are, and they
// concern only the accounts that send to them.
func (e *alertRuleEvaluator) checkWebhooks() {
	if r := e.Webhooks.Receivers; r.IsOutage {
		e.raiseAlert("webhooks_failing",
			"failed", fmt.Sprint(r.Failed), "attempted", fmt.Sprint(r.Attempted))
	}
}
