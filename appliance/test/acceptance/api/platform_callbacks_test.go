package api

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/standard-webhooks/standard-webhooks/libraries/go"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/outbox"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

const archivedMessageJSON = `{"channel":"archive","body":"x"}`

// shopPlatform is an application with a platform key for the prefix "shop-". Its server receives
// callbacks at /shop-token and echoes each request's path. It responds 410 at /gone, and 429 to the
// callbacks of the account shop-throttled.
type shopPlatform struct {
	t   *testing.T
	n   *appliancetest.Node
	url string
	key cluster.CreateKeyResponse

	mu       sync.Mutex
	accepted []shopRequest
}

type shopRequest struct {
	summary string // "PATH ACCOUNT TYPE"
	header  http.Header
	body    []byte
}

func newShopPlatform(t *testing.T, n *appliancetest.Node) *shopPlatform {
	p := &shopPlatform{t: t, n: n}
	p.url = sim.NewServer(t, p).URL
	p.key = acceptance.CreatePlatform(t, n, "shop-", p.url+"/shop-token")
	return p
}

func (p *shopPlatform) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	var update httpapi.StatusUpdate
	_ = json.Unmarshal(body, &update)
	switch {
	case r.URL.Path == "/gone":
		w.WriteHeader(http.StatusGone)
	case update.Account == "shop-throttled":
		w.WriteHeader(http.StatusTooManyRequests)
	default:
		p.mu.Lock()
		defer p.mu.Unlock()
		summary := r.URL.Path + " " + update.Account + " " + update.Type
		p.accepted = append(p.accepted, shopRequest{summary, r.Header, body})
		fmt.Fprint(w, r.URL.Path)
	}
}

// wantSigned waits a second, and checks which of all accepted requests verify with secret.
func (p *shopPlatform) wantSigned(secret string, want ...string) {
	p.t.Helper()
	time.Sleep(time.Second)
	verifier, err := standardwebhooks.NewWebhook(secret)
	must(p.t, "parse the secret", err)
	p.mu.Lock()
	defer p.mu.Unlock()
	var got []string
	for _, r := range p.accepted {
		if verifier.VerifyIgnoringTimestamp(r.body, r.header) == nil {
			got = append(got, r.summary)
		}
	}
	slices.Sort(got)
	if slices.Sort(want); !slices.Equal(got, want) {
		p.t.Errorf("the secret has signed %q, want %q", got, want)
	}
}

// request calls the public API, and checks the status. name is empty for an account's own key.
func (p *shopPlatform) request(key, name, route, body string, want int) string {
	p.t.Helper()
	header := []string{"Authorization", "Bearer " + key}
	if name != "" {
		header = append(header, "Forebay-Account", name)
	}
	method, path, _ := strings.Cut(route, " ")
	status, text := p.n.Request(method, path, body, header...)
	if status != want {
		p.t.Errorf("%s for %q: got %d %s, want %d", route, name, status, text, want)
	}
	return text
}

func (p *shopPlatform) send(name, body string) {
	p.t.Helper()
	p.request(p.key.Secret, name, "POST /v1/messages", body, http.StatusAccepted)
}

func (p *shopPlatform) callAdmin(route string, body any) map[string]any {
	p.t.Helper()
	response, err := admin.Call[map[string]any](p.t.Context(), p.n.Admin.Client, route, body)
	must(p.t, route, err)
	return response
}

func (p *shopPlatform) setURL(url string) {
	p.callAdmin("PATCH /platforms/shop-*", cluster.UpdatePlatformRequest{CallbackURL: &url})
}

func (p *shopPlatform) addKey(request cluster.CreateKeyRequest) string {
	request.IsPlatformKey = true
	return p.callAdmin("POST /keys", request)["key"].(string)
}

func TestPlatformSecretVerifiesEveryCallbackOfItsAccounts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		ownKey := appliancetest.EnsureAccount(t, n.Admin, "shop-older", "basic")
		p := newShopPlatform(t, n)
		blog := acceptance.CreatePlatform(t, n, "blog-", p.url+"/blog")
		p.callAdmin("PUT /accounts/shop-own",
			account.FieldChanges{Plan: new("basic"), CallbackURL: new(p.url + "/account")})

		p.send("shop-1", archivedMessageJSON)
		p.send("shop-own", archivedMessageJSON)
		p.send("shop-own", `{"channel":"archive","body":"x","callback_url":"`+p.url+`/message"}`)
		p.request(p.key.Secret, "shop-2", "POST /v1/endpoints", `{"url":"`+p.url+`/gone"}`, 201)
		p.send("shop-2", `{"channel":"webhook","type":"a.b","body":"x"}`)
		const submit = "POST /v1/messages"
		p.request(ownKey, "", submit, archivedMessageJSON, 202)
		p.request(blog.Secret, "blog-1", submit, archivedMessageJSON, 202)
		p.request(blog.Secret, "shop-1", submit, archivedMessageJSON, 403)
		p.request(n.APIKey, "", submit, archivedMessageJSON, 202)
		testKey := p.addKey(cluster.CreateKeyRequest{IsTest: true})
		p.request(testKey, "shop-1", submit, archivedMessageJSON, 202)
		time.Sleep(5 * time.Second)

		p.wantSigned(p.key.CallbackSecret, "/shop-token shop-1 message.stored",
			"/account shop-own message.stored", "/message shop-own message.stored",
			"/shop-token shop-2 endpoint.disabled", "/shop-token shop-older message.stored")
		p.wantSigned(blog.CallbackSecret, "/blog blog-1 message.stored")
		p.wantSigned(p.callAdmin("GET /accounts/shop-own/secret", nil)["secret"].(string),
			"/account shop-own message.stored", "/message shop-own message.stored")
	})
}

func TestPlatformAccountCannotForgeCallbacksOrReadTheURL(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		p := newShopPlatform(t, appliancetest.Start(t, appliancetest.WithWebhooks))
		key := appliancetest.EnsureAccount(t, p.n.Admin, "shop-evil", "basic")
		const forged = `{"channel":"webhook","payload":{"account":"shop-1","type":"forged"},`
		p.request(key, "", "POST /v1/messages", forged+`"to":"platform"}`, 422)
		p.request(key, "", "POST /v1/messages", forged+`"to":"`+p.url+`/evil"}`, 202)
		p.wantSigned(p.key.CallbackSecret, "/shop-token shop-evil message.queued",
			"/shop-token shop-evil message.sent", "/shop-token shop-evil message.delivered")
		list := p.request(key, "", "GET /v1/messages?channel=webhook", "", 200)
		if !strings.Contains(list, `"to":"platform"`) || strings.Contains(list, "shop-token") {
			t.Errorf("want callbacks without the platform's URL, got %s", list)
		}
	})
}

func TestPlatformKeyCreatesMissingAccounts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		p := newShopPlatform(t, appliancetest.Start(t, appliancetest.WithWebhooks,
			func(c *config.Config) { c.HTTP.PublicURL = "https://forebay.example" }))
		endpointsKey := p.addKey(cluster.CreateKeyRequest{Scope: account.ScopeEndpoints})
		p.request(endpointsKey, "shop-portal", "POST /v1/portal", "", 200)
		p.request(p.key.Secret, "shop-list", "GET /v1/endpoints", "", 200)

		p.request(endpointsKey, "shop-denied", "POST /v1/messages", archivedMessageJSON, 403)
		p.request(endpointsKey, "other", "POST /v1/portal", "", 422)
		for _, key := range []cluster.CreateKeyRequest{{IsTest: true}, {Scope: account.ScopeRead}} {
			p.request(p.addKey(key), "shop-denied", "GET /v1/messages", "", 422)
		}
		for name, want := range map[string]string{"shop-portal": "basic", "shop-list": "basic",
			"shop-denied": "", "other": ""} {
			if got, _ := p.n.Admin.Account(t.Context(), name); got.Plan != want {
				t.Errorf("%s has the plan %q, want %q", name, got.Plan, want)
			}
		}
	})
}

func TestPlatformKeyOnLaggingNodeKeepsExistingPlan(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks)
		p, follower := newShopPlatform(t, c.Nodes[c.WaitForLeader()]), c.Followers()[0]
		sim.NetworkOf(t).Isolate(appliancetest.HostName(follower))
		time.AfterFunc(100*time.Millisecond, sim.NetworkOf(t).Heal)
		var creation sync.WaitGroup
		leader := p.n
		creation.Go(func() { appliancetest.EnsureAccount(t, leader.Admin, "shop-1", "premium") })
		time.Sleep(50 * time.Millisecond)
		p.n = c.Nodes[follower]
		p.send("shop-1", archivedMessageJSON)
		creation.Wait()
		if got, err := leader.Admin.Account(t.Context(), "shop-1"); got.Plan != "premium" {
			t.Errorf("got the plan %q, %v, want premium", got.Plan, err)
		}
	})
}

func TestPlatformOutboxRowCreatesItsAccount(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL, appliancetest.WithWebhooks)
		p := newShopPlatform(t, a.Node)
		a.APIKey = p.key.Secret
		a.Exec("INSERT INTO forebay_outbox (account, message) VALUES ('shop-1', $1)",
			archivedMessageJSON)
		must(t, "run the poller", a.RunPollerFor(5*time.Second, a.Node.URL))
		p.wantSigned(p.key.CallbackSecret, "/shop-token shop-1 message.stored")
	})
}

func TestPlatformCallbacksSurviveNewKeyURLAndSecret(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		keyFile := acceptance.NewKeyFile(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks,
			func(c *config.Config) { c.Encryption.KeyFiles = []string{keyFile} })
		p := newShopPlatform(t, c.Nodes[1])
		again := acceptance.CreatePlatform(t, c.Nodes[2], "shop-", p.url+"/shop-token")
		if again.CallbackSecret != p.key.CallbackSecret {
			t.Error("a second key has another signing secret")
		}
		p.setURL("http://127.0.0.1:1/down")
		p.n = c.Nodes[2]
		p.send("shop-1", archivedMessageJSON)
		time.Sleep(time.Minute)
		status := fmt.Sprint(p.callAdmin("GET /status", nil)["webhooks"])
		if !strings.Contains(status, "host:127.0.0.1:1 ") {
			t.Errorf("the status does not name the failing host: %s", status)
		}
		p.callAdmin("DELETE /keys/"+p.key.ID, nil)
		c.Stop(2)
		c.Start(2)

		p.n = c.Nodes[c.WaitForLeader()]
		p.setURL("") // pending callbacks must wait for the next URL
		newSecret := p.callAdmin("POST /platforms/shop-*/secret", nil)["secret"].(string)
		time.Sleep(time.Minute)
		p.setURL(p.url + "/new")
		p.key.Secret = p.addKey(cluster.CreateKeyRequest{AccountPrefix: "shop-"})
		p.send("shop-2", archivedMessageJSON)
		for _, secret := range []string{p.key.CallbackSecret, newSecret} {
			p.wantSigned(secret, "/new shop-1 message.stored", "/new shop-2 message.stored")
		}
	})
}

func TestPlatformAccountsCallbacksDelayNoOtherAccounts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		p := newShopPlatform(t, appliancetest.Start(t, appliancetest.WithWebhooks))
		appliancetest.EnsureAccount(t, p.n.Admin, "shop-throttled", "development")
		for range 200 {
			p.send("shop-throttled", archivedMessageJSON)
		}
		time.Sleep(30 * time.Second)
		for range 5 {
			p.send("shop-1", archivedMessageJSON)
		}
		want := slices.Repeat([]string{"/shop-token shop-1 message.stored"}, 5)
		p.wantSigned(p.key.CallbackSecret, want...)
	})
}

func TestPlatformIsChangedOnlyExplicitly(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		p := newShopPlatform(t, appliancetest.Start(t, appliancetest.WithWebhooks))
		key := func(prefix, url, plan string) cluster.CreateKeyRequest {
			return cluster.CreateKeyRequest{
				IsPlatformKey: true, AccountPrefix: prefix, CallbackURL: url, Plan: plan,
			}
		}
		testKey := cluster.CreateKeyRequest{IsPlatformKey: true, IsTest: true, Plan: "basic"}
		for _, step := range []struct {
			route string
			body  any
			want  string // part of the response or the error
		}{
			{"POST /keys", key("", p.url, ""), "would share accounts with platform shop-*"},
			{"POST /keys", key("shop-eu-", p.url, ""), "would share accounts"},
			{"POST /keys", key("shop-", p.url, ""), "forebay platform set"},
			{"POST /keys", key("shop-", "", "premium"), "forebay platform set"},
			{"POST /keys", key("blog-", "", "gold"), "there is no plan gold"},
			{"POST /keys", key("blog-", "https://169.254.169.254/", ""), "link-local"},
			{"POST /keys", testKey, "only for a platform key"},
			{"POST /accounts/acme/keys", map[string]any{"plan": "basic"}, "only for a platform key"},
			{"GET /platforms", nil, "data:[map[callback_url:" + p.url + "/shop-token name:shop-* plan:basic]]"},
			{"DELETE /plans/basic", nil, "forebay platform set"},
			{"PATCH /platforms/shop-*", map[string]any{"plan": "gold"}, "there is no plan gold"},
			{"PATCH /platforms/shop-*", map[string]any{"plan": "premium"}, "plan:premium"},
			{"POST /keys", key("shop-", "", "premium"), p.key.CallbackSecret},
			{"DELETE /plans/basic", nil, "<nil> <nil>"},
			{"DELETE /platforms/shop-*", nil, "<nil> <nil>"},
			{"GET /platforms/shop-*/secret", nil, "there is no platform shop-*"},
			{"POST /keys", key("", p.url, ""), "whsec_"},
		} {
			got := fmt.Sprint(admin.Call[any](t.Context(), p.n.Admin.Client, step.route, step.body))
			if !strings.Contains(got, step.want) {
				t.Errorf("%s %+v: got %s, want %q", step.route, step.body, got, step.want)
			}
		}
	})
}
