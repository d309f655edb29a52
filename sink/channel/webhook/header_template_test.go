package webhook

import (
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
	"forebay/sink"
	"forebay/wal/message"
)

// echoFixture is a channel with one endpoint, whose receiver responds with the headers X-A and X-B.
type echoFixture struct {
	*Channel
	t       *testing.T
	cluster *fakeCluster
	url     string
	echoes  chan string
}

func newEchoFixture(t *testing.T, key, a, b string) *echoFixture {
	echoes := make(chan string, 1)
	r := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		echo := fmt.Sprint(r.Header["X-A"], r.Header["X-B"])
		echoes <- echo
		fmt.Fprint(w, echo)
	}))
	f := &echoFixture{t: t, cluster: newFakeCluster(t, r.URL+"/"), url: r.URL, echoes: echoes}
	f.rotate(key)
	time.Sleep(message.RotationGracePeriod)
	settings := Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true,
		SignatureHeaders: map[string]string{"x-a": a, "X-B": b}}
	f.Channel = newTestChannel(t, Config{Settings: settings, Endpoints: f.cluster,
		HealthMonitor: newHealthFixture(f.cluster).HealthMonitor}, oldSecret)
	return f
}

func (f *echoFixture) rotate(key string) {
	f.cluster.RotateSecret(endpoint.RotateSecret{ID: endpointID(0), At: time.Now(),
		Secret: secret.SigningSecretFromText(key)})
}

func (f *echoFixture) expect(d *sink.Delivery, a, b string) {
	f.t.Helper()
	if _, err := f.Send(f.t.Context(), d); err != nil {
		f.t.Fatal(err)
	}
	if got, want := <-f.echoes, "["+a+"] ["+b+"]"; got != want {
		f.t.Errorf("got %q, want %q", got, want)
	}
}

func TestEchoedHMACsAreRedacted(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newEchoFixture(t, "key", "sha256={{.HMAC .Body | hex}}", "{{.HMAC .Body | base64}}")
		got, err := f.Send(t.Context(), newDelivery(endpointID(0), "{}"))
		if got.ResponseExcerpt != "[sha256=…] […=]" {
			t.Errorf("got %q, %v", got.ResponseExcerpt, err)
		}
	})
}

func TestSignatureHeadersDependOnTheKindOfWebhook(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		// The example in GitHub's "Validating webhook deliveries".
		const key, body = "It's a Secret to Everybody", "Hello, World!"
		const signature = "757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"
		f := newEchoFixture(t, key, "{{.HMAC .Body | hex}}", "{{.ID}} {{.Type}}")
		f.cluster.Update(endpoint.Update{ID: endpointID(0),
			Headers: map[string]*secret.Text{"X-A": new(secret.Text("overridden"))}})
		d := newDelivery(endpointID(0), body)
		d.Record.Type = "push"
		label := d.Record.ID.String() + " push"
		f.expect(d, signature, label)
		d.Record.IsTestEvent = true
		f.expect(d, signature, "test_"+label)
		d.Record.IsTestEvent, d.Record.To = false, f.url
		f.expect(d, "", label)
		d.Record.IsCallback = true
		f.expect(d, "", "")
	})
}

func TestSingleSignatureUsesTheNewSecretAtOnce(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const parts = `.Timestamp .Time.UnixMilli "." .Body`
		f := newEchoFixture(t, "first", "{{.HMAC "+parts+" | hex}}",
			"{{range .HMACs "+parts+"}}{{hex .}} {{end}}")
		expectKeys := func(keys ...string) {
			t.Helper()
			var signatures []string
			for _, key := range keys {
				mac := hmac.New(sha256.New, []byte(key))
				fmt.Fprintf(mac, "%d%d.{}", time.Now().Unix(), time.Now().UnixMilli())
				signatures = append(signatures, fmt.Sprintf("%x", mac.Sum(nil)))
			}
			f.expect(newDelivery(endpointID(0), "{}"), signatures[len(keys)-1],
				strings.Join(signatures, " "))
		}
		f.rotate("second")
		time.Sleep(message.RotationGracePeriod - time.Second)
		expectKeys("first", "second")
		time.Sleep(time.Second)
		expectKeys("second")
		f.rotate("third")
		f.rotate("fourth")
		expectKeys("third", "fourth")
	})
}

func TestSingleSignatureCanKeepThePreviousSecret(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newEchoFixture(t, "first", "{{index (.HMACs .Body) 0 | hex}}", "b")
		f.rotate("second")
		mac := hmac.New(sha256.New, []byte("first"))
		fmt.Fprint(mac, "{}")
		f.expect(newDelivery(endpointID(0), "{}"), fmt.Sprintf("%x", mac.Sum(nil)), "b")
	})
}

func TestFailingTemplateIsRetriedWithoutBlamingTheEndpoint(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newEchoFixture(t, "key", `{{if eq .Type "rare"}}{{.Typo}}{{end}}`, "b")
		d := newDelivery(endpointID(0), "{}")
		d.Record.Type = "rare"
		for range 20 {
			_, err := f.Send(t.Context(), d)
			if outcomeName(err) != "temporary_failure" ||
				!strings.Contains(err.Error(), "signature_headers.x-a") {
				t.Fatalf("got %v", err)
			}
			time.Sleep(time.Minute)
		}
		if f.cluster.reportCount != 0 {
			t.Error("the endpoint was reported as failing")
		}
	})
}

func TestEchoedStandardSignaturesAreNotRedacted(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprint(w, r.Header.Get("svix-signature"))
		}))
		settings := Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true, SvixHeaders: true}
		c := newTestChannel(t, Config{Settings: settings}, newSecret)
		got, err := c.Send(t.Context(), newDelivery(r.URL, "{}"))
		if !strings.HasPrefix(got.ResponseExcerpt, "v1,") {
			t.Errorf("got %q, %v", got.ResponseExcerpt, err)
		}
	})
}

func TestContentTypeAndUserAgentCanBeReplaced(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		r := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprint(w, r.Header["Content-Type"], r.Header["User-Agent"])
		}))
		headers := map[string]string{"Content-Type": "application/xml", "user-agent": "Shop/1"}
		for name, source := range headers {
			if err := ValidateSignatureHeader(name, source); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
		settings := Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true, SignatureHeaders: headers}
		c := newTestChannel(t, Config{Settings: settings}, newSecret)
		got, err := c.Send(t.Context(), newDelivery(r.URL, "<order/>"))
		if got.ResponseExcerpt != "[application/xml] [Shop/1]" {
			t.Errorf("got %q, %v", got.ResponseExcerpt, err)
		}
	})
}
