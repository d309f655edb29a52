package channels

import (
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/getkin/kin-openapi/openapi3"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/openapitest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// validatingReceiver receives the callbacks and alerts that a node posts. It validates them against
// /openapi.yaml and counts them by type.
type validatingReceiver struct {
	t   *testing.T
	doc *openapi3.T

	mu          sync.Mutex
	countByType map[string]int
}

func (p *validatingReceiver) ServeHTTP(_ http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	var event map[string]any
	if err != nil || json.Unmarshal(body, &event) != nil {
		p.t.Errorf("posted %q (%v), want JSON", body, err)
		return
	}
	eventType, _ := event["type"].(string)
	name, _, _ := strings.Cut(eventType, ".")
	item := p.doc.Webhooks[name]
	if item == nil {
		p.t.Errorf("the OpenAPI document has no webhook for %s", body)
		return
	}
	if err = item.Post.RequestBody.Value.Content["application/json"].Schema.Value.VisitJSON(event); err != nil {
		p.t.Errorf("%s does not match its schema: %v", body, err)
	}
	for _, header := range item.Parameters {
		if r.Header.Get(header.Value.Name) == "" {
			p.t.Errorf("%s has no header %s", eventType, header.Value.Name)
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.countByType[eventType]++
}

func (p *validatingReceiver) hasReceived(eventType string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.countByType[eventType] > 0
}

// Callbacks and alert notifications match their schemas in /openapi.yaml.
func TestCallbacksAndAlertsMatchOpenAPI(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		p := &validatingReceiver{t: t, countByType: map[string]int{}}
		receiver := sim.NewServer(t, p)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
			c.Alerts.WebhookURL = message.Secret(receiver.URL)
			c.Channels.Webhook.SvixHeaders = true
		}, acceptance.WithSmallPlan(time.Minute,
			account.Plan{RequestsPerMinute: 1000, Burst: 1000, MaxConcurrent: 10, MessagesPerDay: 20}))
		p.doc = openapitest.MustLoadStrict(t, n.MustGet("/openapi.yaml"))
		n.APIKey = acceptance.EnsureAccountOnSmallPlan(t, n)
		_, err := n.Admin.PatchAccount(t.Context(), "small", account.FieldChanges{CallbackURL: &receiver.URL})
		must(t, "set the callback URL", err)
		_, err = n.Admin.ForceBreaker(t.Context(), "email", "open")
		must(t, "force a breaker, which raises an alert", err)
		later := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
		for _, m := range []map[string]any{
			{"channel": "archive", "metadata": map[string]string{"order": "4711"}},
			{"channel": "webhook", "to": "http://127.0.0.1:1/", "ttl_seconds": 1},
			{"channel": "webhook", "to": "http://127.0.0.1:1/", "send_at": later},
		} {
			m["body"] = "b"
			n.MustSubmit(m)
		}
		for _, eventType := range []string{
			"message.stored", "message.queued", "message.expired", "message.scheduled", "alert.firing",
		} {
			appliancetest.EventuallyWithSlowPolling(t, 2*time.Minute, eventType+" is posted", func() bool {
				return p.hasReceived(eventType)
			})
		}
		appliancetest.Eventually(t, time.Minute, "most of the quota is used", func() bool {
			n.Request(http.MethodPost, "/v1/messages", acceptance.ArchiveMessageJSON)
			return p.hasReceived("quota.reached")
		})
	})
}
