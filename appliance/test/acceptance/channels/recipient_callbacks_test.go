package channels

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/openapitest"
	"forebay/httpapi"
)

// summarizeRecipientCallbacks validates the recipient.* callbacks in bodies, and sorts its result.
func summarizeRecipientCallbacks(
	t *testing.T, n *appliancetest.Node, bodies []string,
) (summaries []string) {
	doc := openapitest.MustLoadStrict(t, n.MustGet("/openapi.yaml"))
	for _, body := range bodies {
		if !strings.HasPrefix(body, `{"type":"recipient.`) {
			continue
		}
		var event any
		must(t, "decode "+body, json.Unmarshal([]byte(body), &event))
		must(t, "validate "+body, doc.Components.Schemas["RecipientEvent"].Value.VisitJSON(event))
		var v httpapi.RecipientReportView
		update := httpapi.StatusUpdate{Data: &v}
		must(t, "decode "+body, json.Unmarshal([]byte(body), &update))
		summaries = append(summaries, fmt.Sprintf("%s %s <%s> forgeable=%t retryable=%t",
			v.Message.ClientRef, update.Type, v.Address, v.IsForgeable,
			v.Error != nil && v.Error.Retryable))
	}
	slices.Sort(summaries)
	return summaries
}

func TestEachBounceComplaintAndUnsubscribeCausesOneCallback(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		relay := fakes.NewSMTPServer(t,
			fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		receiver := appliancetest.NewWebhookReceiver(t)
		c := acceptance.StartNodes(t, 3, append(options, acceptance.WithSMTPRelay(relay), withBounceSecrets(t),
			appliancetest.WithWebhooks,
			func(c *config.Config) { c.HTTP.PublicURL = "https://forebay.test" })...)
		send := func(ref, to, field string, value any) (header string) {
			m := acceptance.EmailTo(to)
			m["client_ref"], m["callback_url"], m[field] = ref, receiver.URL+"/app", value
			id := c.Nodes[1].MustSubmit(m)
			c.Nodes[1].WaitForStatus(id, "sent")
			return "Message-ID: <" + id + "@example.org>\n"
		}
		news := send("news", "Ann@example.org", "unsubscribe", true)
		link := regexp.MustCompile(`/unsubscribe/[^>]+`).FindString(relay.RecentEmails()[0].Text)
		invoice := send("invoice", "bob@example.org", "bcc", []string{"archive@example.org"})
		complaint := func(header, address string) string {
			return "Content-Type: multipart/report; boundary=b\n\n" +
				"--b\nContent-Type: message/feedback-report\n\n" +
				"Feedback-Type: abuse\nOriginal-Rcpt-To: " + address + "\n\n" +
				"--b\nContent-Type: text/rfc822-headers\n\n" + header + "\n--b--\n"
		}
		postToAllNodes := func(path, body string) {
			var wg sync.WaitGroup
			for _, n := range c.Nodes {
				wg.Go(func() {
					status, text := n.RequestWithoutDefaultHeaders("POST", path, body,
						"Authorization", "Bearer "+bounceSecret)
					if status != 200 {
						t.Errorf("got %d %s for %s", status, text, body)
					}
				})
			}
			wg.Wait()
		}
		reportAndCheck := func() {
			postToAllNodes(link, "List-Unsubscribe=One-Click")
			for _, report := range []string{
				complaint(news, ""), complaint(news, "ann@example.org"),
				complaint(invoice, ""), complaint(invoice, "bob@example.org"),
				formatBounce(invoice, "bob@example.org", "5.1.1"),
				formatBounce(invoice, "BOB@example.org", "5.1.2"),
				formatBounce(invoice, "archive@example.org", "5.2.2"),
				formatBounce(invoice, "invented@example.org", "5.1.1"),
			} {
				postToAllNodes("/hooks/email", report)
			}
			time.Sleep(5 * time.Second)
			got := summarizeRecipientCallbacks(t, c.Nodes[1], receiver.AcceptedBodies("/app"))
			if !slices.Equal(got, []string{
				"invoice recipient.bounced <archive@example.org> forgeable=true retryable=true",
				"invoice recipient.bounced <bob@example.org> forgeable=true retryable=false",
				"invoice recipient.complained <> forgeable=true retryable=false",
				"invoice recipient.complained <bob@example.org> forgeable=true retryable=false",
				"news recipient.complained <ann@example.org> forgeable=false retryable=false",
				"news recipient.unsubscribed <ann@example.org> forgeable=false retryable=false",
			}) {
				t.Fatalf("got the callbacks\n%s", strings.Join(got, "\n"))
			}
		}
		reportAndCheck()
		stopped := c.Nodes[1]
		c.Stop(1)
		c.Start(1)
		maps.DeleteFunc(c.Nodes, func(_ uint16, n *appliancetest.Node) bool { return n == stopped })
		reportAndCheck()
	})
}
