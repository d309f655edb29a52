package monitor

import (
	"testing"

	"forebay/sink/webhook"
)

func TestOneCustomersReceiversRaiseNoAlert(t *testing.T) {
	for _, counts := range []webhook.ReceiverCounts{
		{Attempted: 9, Failed: 9},
		{Attempted: 200, Failed: 100},
		{Attempted: 200, Failed: 199, WorksForOthers: true},
	} {
		e := alertRuleEvaluator{Status: &Status{Webhooks: WebhookStatus{Receivers: counts}}}
		if e.checkWebhooks(); len(e.alerts) > 0 {
			t.Errorf("%+v: got %+v", counts, e.alerts)
		}
	}
}
