package channels

import (
	"bufio"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
)

const hookConnectionLimit = 80

// surgeWhileStoreHangs starts the requests while the database does not respond, and then opens more
// connections than the node has room for. It returns how many requests of each name got 200.
func surgeWhileStoreHangs(
	t *testing.T, n *appliancetest.Node, databaseHost string, requests map[string][]*http.Request,
) map[string]int {
	var mu sync.Mutex
	var waiting sync.WaitGroup
	served := map[string]int{}
	sim.NetworkOf(t).Isolate(databaseHost)
	for name, group := range requests {
		for _, request := range group {
			conn := sim.Dial(t, n.Addr().String())
			must(t, "send "+name, request.Write(conn))
			waiting.Go(func() {
				defer conn.Close()
				response, err := http.ReadResponse(bufio.NewReader(conn), request)
				mu.Lock()
				defer mu.Unlock()
				if err == nil && response.StatusCode == http.StatusOK {
					served[name]++
				}
			})
		}
	}

	time.Sleep(100 * time.Millisecond)
	for range 2 * hookConnectionLimit {
		defer sim.Dial(t, n.Addr().String()).Close()
		time.Sleep(time.Millisecond)
	}
	sim.NetworkOf(t).Heal()
	waiting.Wait()
	return served
}

func newHookRequest(t *testing.T, target, contentType, body string) *http.Request {
	request, err := http.NewRequestWithContext(t.Context(), http.MethodPost, target, strings.NewReader(body))
	must(t, "make a request", err)
	request.Header.Set("Content-Type", contentType)
	return request
}

func newFormRequest(t *testing.T, target string, form url.Values) *http.Request {
	return newHookRequest(t, target, "application/x-www-form-urlencoded", form.Encode())
}

var (
	deliveredForm = url.Values{"MessageStatus": {"delivered"}}
	stopForm      = url.Values{"MessageSid": {"SM1"}, "From": {acceptance.Patient}, "Body": {"STOP"}}
)

func TestAuthenticatedHooksAreNotEvicted(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		f := startReplyFixture(t, appliancetest.WithPostgres(pg.URL()), acceptance.WithSMTPRelay(relay),
			withBounceSecrets(t), acceptance.WithMaxConnections(hookConnectionLimit))
		f.sendSMS(f.Node, "twilio", "sent")
		_, wamid := f.sendWhatsApp(f.Node, acceptance.Patient)
		emailID := f.MustSubmit(acceptance.EmailTo("ann@example.org"))
		f.WaitForStatus(emailID, "sent")

		status := whatsAppStatusBody(acceptance.TenantRequest{ProviderID: wamid}.WhatsAppStatus("delivered", 0))
		fromMeta := newHookRequest(t, f.URL+"/hooks/whatsapp", "application/json", status)
		fromMeta.Header.Set("X-Hub-Signature-256", fakes.HubSignature(acceptance.ReplySecret, []byte(status)))
		bounce := fakes.MailgunReportBody(bounceSecret, time.Now(), emailID, fmt.Sprintf(
			`{"event":"failed","severity":"permanent","recipient":"ann@example.org",`+
				`"message":{"headers":{"message-id":"%s@example.org"}}}`, emailID))
		requests := map[string][]*http.Request{
			"WhatsApp report": {fromMeta},
			"bounce":          {newHookRequest(t, f.URL+"/hooks/email", "application/json", bounce)},
			"SMS report":      {newFormRequest(t, f.URL+*f.reportPath.Load(), deliveredForm)},
			"STOP":            {newFormRequest(t, f.URL+f.replyPath("twilio"), stopForm)},
		}

		served := surgeWhileStoreHangs(t, f.Node, pg.Host(), requests)
		for name := range requests {
			if served[name] != 1 {
				t.Errorf("the %s did not get 200", name)
			}
		}
	})
}

// An account knows its own hooks' URLs, and must not be able to hold all connections with them.
func TestAccountsHooksAreProtectedOnlyWithinAShare(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f, pg := acceptance.NewTenantFixture(t), pgtest.StartPostgres(t)
		n := appliancetest.Start(t, f.Configure, appliancetest.WithPostgres(pg.URL()),
			acceptance.WithMaxConnections(hookConnectionLimit))
		eve := f.AddTenant(n, "eve", "sms")
		requests := map[string][]*http.Request{"STOP": {newFormRequest(t, eve.Set("sms", "6").ReplyURL, stopForm)}}
		for _, id := range eve.Send("sms", hookConnectionLimit/2) {
			eve.WaitForStatus(id, "sent")
		}
		for _, sms := range f.Vendor.RequestsWith("TOKEN-6") {
			requests["report"] = append(requests["report"], newFormRequest(t, sms.Reference, deliveredForm))
		}

		want := map[string]int{"STOP": 1, "report": hookConnectionLimit / 8}
		if got := surgeWhileStoreHangs(t, n, pg.Host(), requests); !maps.Equal(got, want) {
			t.Errorf("got 200 for %v, want %v", got, want)
		}
	})
}
