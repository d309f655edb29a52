package monitor

import (
	"context"
	"time"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
)

// AlertTestResponse is the response to POST /alerts/test.
type AlertTestResponse struct {
	Data []AlertTestResult `json:"data"`
}

// AlertTestResult says what has become of one test notification.
type AlertTestResult struct {
	Receiver string `json:"receiver"` // the name of its setting
	Type     string `json:"type"`     // see Notification.Type
	Response string `json:"response,omitzero"`
	Error    string `json:"error,omitzero"`
}

// Operations returns the admin API operations for alerts.
func (m *Monitor) Operations() []admin.Operation {
	return []admin.Operation{{
		Route: "POST /alerts/test", Summary: "send a test alert and its resolution",
		MinRole: admin.RoleOperator,
		Command: "alert test",
		Handle:  func(req *admin.Request) (any, error) { return m.sendTestAlert(req.Context()) },
	}}
}

// sendTestAlert bypasses the notifiers' queues, and does not retry. The alert is critical, so that
// it is routed like a real page. It is resolved even if sending it has failed or the caller has
// left, because the receiver may have it.
func (m *Monitor) sendTestAlert(ctx context.Context) (resp AlertTestResponse, _ error) {
	status := m.Status()
	alert := Alert{Name: "test", Subject: nodeSubject(status.Node), Severity: SeverityCritical,
		Since:       time.Now().UTC(),
		Summary:     "TEST: an operator has run `forebay alert test`.",
		Remediation: "No action is needed."}

	sendTo := func(receiver string, nf *alertNotifier) {
		target := nf.currentNotificationTarget()
		if target == "" {
			return
		}

		for _, eventType := range []string{eventTypeFiring, eventTypeResolved} {
			n := newNotification(eventType, time.Now(), alert)
			n.Node, n.Version = status.Node, status.Version
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), notificationSendTimeout)
			response, err := nf.send(ctx, target, n)
			cancel()

			result := AlertTestResult{Receiver: receiver, Type: eventType, Response: response}
			if err != nil {
				result.Error = err.Error()
			}
			resp.Data = append(resp.Data, result)
		}
	}

	sendTo("alerts.webhook_url", m.webhookNotifier)
	sendTo("alerts.email", m.emailNotifier)

	if len(resp.Data) == 0 {
		return resp, problem.New(problem.Invalid,
			"this node notifies nobody; set alerts.webhook_url or alerts.email")
	}
	return resp, nil
}
