package guarantees

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/wal/message"
)

// This file checks that portal links and test keys cannot affect or observe what live keys do, on
// the routes that the access rules allow them to call.

func newLinkCaller(t *testing.T, n *appliancetest.Node) acceptance.APICaller {
	_, header := acceptance.CreatePortalLink(t, n)
	return acceptance.APICaller{T: t, Node: n, Header: header}
}

func newKeyCaller(
	t *testing.T, n *appliancetest.Node, owner string, request cluster.CreateKeyRequest,
) acceptance.APICaller {
	key, err := n.Admin.CreateKey(t.Context(), owner, request)
	must(t, "create a key", err)
	return acceptance.APICaller{T: t, Node: n, Header: []string{"Authorization", "Bearer " + key.Secret}}
}

func TestLinkCannotCaptureMessagesToURL(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		platform, link, receiver := acceptance.APICaller{T: t, Node: n}, newLinkCaller(t, n),
			appliancetest.NewWebhookReceiver(t)
		endpointID, _ := n.AddEndpoint(receiver.URL + "/crm")
		link.Expect(200, "POST /v1/endpoints/"+endpointID+"/disable", "")
		n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "webhook", "to": receiver.URL + "/crm", "body": "x",
			"callback_url": receiver.URL + "/crm"}), "delivered")
		if list := link.Expect(200, "GET /v1/messages?endpoint="+endpointID, ""); acceptance.FirstID(list) != "" {
			t.Errorf("the link lists the platform's message or its callback: %s", list)
		}

		const sameURL = `{"url":"https://crm.example.org/in"}`
		customerEndpoint := acceptance.FirstID(link.Expect(201, "POST /v1/endpoints", sameURL))
		link.Expect(422, "POST /v1/endpoints", sameURL)
		platform.Expect(201, "POST /v1/endpoints", sameURL)
		platform.Expect(422, "POST /v1/endpoints", sameURL)
		platform.Expect(200, "PATCH /v1/endpoints/"+customerEndpoint, `{"description":"still changeable"}`)
	})
}

// The test takes the routes from the access rules, and so covers routes that are added later.
func TestLinkCannotReachHiddenEndpoint(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		platform, link, receiver := acceptance.APICaller{T: t, Node: n}, newLinkCaller(t, n),
			appliancetest.NewWebhookReceiver(t)
		hidden := acceptance.FirstID(platform.Expect(201, "POST /v1/endpoints",
			`{"hide_from_portal":true,"url":"`+receiver.URL+`"}`))
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": hidden, "body": "x"})
		n.WaitForStatus(id, "delivered")
		for route := range httpapi.AccessRules() {
			if strings.Contains(route, "/v1/endpoints/{id}") {
				body := "{}"
				if strings.HasPrefix(route, "GET") {
					body = ""
				}
				link.Expect(404, strings.NewReplacer("{id}", hidden, "{message}", id).Replace(route), body)
			}
		}
		link.Expect(404, "POST /v1/messages/"+id+"/resend", "")
		for _, request := range []string{"GET /v1/endpoints", "GET /v1/messages?endpoint=" + hidden} {
			if acceptance.FirstID(platform.Expect(200, request, "")) == "" ||
				acceptance.FirstID(link.Expect(200, request, "")) != "" {
				t.Errorf("%s: want a result for the platform, and none for the link", request)
			}
		}
		platform.Expect(200, "PATCH /v1/endpoints/"+hidden, `{"url":"https://crm.example.org/"}`)
		link.Expect(201, "POST /v1/endpoints", `{"url":"https://crm.example.org/"}`)
		platform.Expect(204, "DELETE /v1/endpoints/"+hidden, "")
		if list := link.Expect(200, "GET /v1/messages?endpoint="+hidden, ""); acceptance.FirstID(list) != "" {
			t.Errorf("the link lists the messages of the deleted endpoint: %s", list)
		}
	})
}

func TestLinkResendCannotPassForOriginal(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		platform, link, receiver := acceptance.APICaller{T: t, Node: n}, newLinkCaller(t, n),
			appliancetest.NewWebhookReceiver(t)
		endpointID, _ := n.AddEndpoint(receiver.URL + "/customer")
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": endpointID, "body": "x", "client_ref": "order-1",
			"metadata": map[string]string{"order": "order-1"}, "callback_url": receiver.URL + "/status"})
		time.Sleep(time.Minute)
		callbacks := len(receiver.AcceptedBodies("/status"))
		gone := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(http.StatusGone)
		}))
		platform.Expect(200, "PATCH /v1/endpoints/"+endpointID, `{"url":"`+gone.URL+`"}`)
		resend := acceptance.FirstID(link.Expect(202, "POST /v1/messages/"+id+"/resend", ""))
		n.WaitForStatus(resend, "failed")
		time.Sleep(time.Minute)
		if got := receiver.AcceptedBodies("/status")[callbacks:]; len(got) > 0 {
			t.Errorf("the link's resend caused the callbacks %q", got)
		}
		if got := platform.Expect(200, "GET /v1/messages/"+resend, ""); strings.Contains(got, "order-1") {
			t.Errorf("the link's resend has the platform's references: %s", got)
		}
	})
}

func TestLinkCannotReadOrResendUnreleasedMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		platform, link, receiver := acceptance.APICaller{T: t, Node: n}, newLinkCaller(t, n),
			appliancetest.NewWebhookReceiver(t)
		testKey := newKeyCaller(t, n, "acme", cluster.CreateKeyRequest{IsTest: true})
		endpointID, _ := n.AddEndpoint(receiver.URL + "/customer")
		submit := func(c acceptance.APICaller, delay time.Duration) string {
			return acceptance.FirstID(c.Expect(202, "POST /v1/messages", fmt.Sprintf(
				`{"channel":"webhook","to":%q,"body":"unreleased","send_at":%q}`,
				endpointID, time.Now().Add(delay).Format(time.RFC3339))))
		}
		canceled := submit(platform, 30*time.Second)
		platform.Expect(200, "POST /v1/messages/"+canceled+"/cancel", "")
		ids := map[string]string{
			"canceled": canceled, "scheduled": submit(platform, time.Hour), "test": submit(testKey, time.Second),
		}
		time.Sleep(time.Minute)

		for kind, id := range ids {
			request := "GET /v1/endpoints/" + endpointID + "/deliveries/" + id
			if !strings.Contains(platform.Expect(200, request, ""), "unreleased") ||
				strings.Contains(link.Expect(200, request, ""), "unreleased") {
				t.Errorf("%s message: want the body for the platform, and none for the link", kind)
			}
			link.Expect(409, "POST /v1/messages/"+id+"/resend", "")
		}
		link.Expect(200, "POST /v1/endpoints/"+endpointID+"/resend", `{"since":"1999-01-01T00:00:00Z","status":"all"}`)
		time.Sleep(time.Minute)
		if got := receiver.AcceptedBodies("/customer"); len(got) > 0 {
			t.Errorf("the link has caused the webhooks %q", got)
		}
		platform.Expect(202, "POST /v1/messages/"+canceled+"/resend", "")
	})
}

func TestHeaderIsRedactedWhereResponseIsCutOff(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		host := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprint(w, strings.Repeat("x", sink.MaxExcerptBytes-20), r.Header.Get("Authorization"))
		}))
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		platform := acceptance.APICaller{T: t, Node: n}
		id := acceptance.FirstID(platform.Expect(201, "POST /v1/endpoints",
			`{"url":"`+host.URL+`","headers":{"Authorization":"Bearer SECRET-0123456789-0123456789"}}`))
		got := platform.Expect(200, "POST /v1/endpoints/"+id+"/test", "{}")
		if !strings.Contains(got, "xxx") || strings.Contains(got, "SECRET") {
			t.Errorf("want the response without the header's value, got %s", got)
		}
	})
}

// However a host treats the paths of a customer's endpoints, the platform's webhooks to another
// path on that host are delivered without delay.
func TestFailingEndpointsDoNotDelayTheirHost(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, fail := range map[string]http.HandlerFunc{
		"404":        http.NotFound,
		"429":        func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(429) },
		"503":        func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(503) },
		"disconnect": func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
		"timeout":    func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() },
	} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				host := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					io.Copy(io.Discard, r.Body)
					if r.URL.Path != "/crm" {
						fail(w, r)
					}
				}))
				n := appliancetest.Start(t, appliancetest.WithWebhooks) // stops before the host does
				for i := range 20 {
					n.AddEndpoint(fmt.Sprint(host.URL, "/", i))
				}
				n.MustSubmit(map[string]any{"channel": "webhook", "type": "a", "payload": 1})
				for range 8 {
					id := n.MustSubmit(map[string]any{"channel": "webhook", "to": host.URL + "/crm", "body": "x"})
					time.Sleep(3 * time.Second)
					if got := n.GetMessage(id); got.Status != "delivered" {
						t.Fatalf("the platform's webhook is still waiting: %+v", got)
					}
				}
			})
		})
	}
}

func TestLinkCannotRedirectCustomHeaders(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		platform, link := acceptance.APICaller{T: t, Node: n}, newLinkCaller(t, n)
		patch := "PATCH /v1/endpoints/" +
			acceptance.FirstID(link.Expect(201, "POST /v1/endpoints", `{"url":"https://a.example.org/"}`))
		platform.Expect(200, patch, `{"headers":{"Authorization":"Bearer hush"}}`)
		link.Expect(422, patch, `{"url":"https://a.example.org/other"}`)
		link.Expect(403, patch, `{"headers":{"authorization":"mine"}}`)
		link.Expect(403, patch, `{"headers":{"X-Tenant":"other"}}`)
		link.Expect(403, patch, `{"url":"https://c.example.org/","headers":{"Authorization":null}}`)
		link.Expect(200, patch, `{"url":"https://a.example.org/","description":"same URL"}`)
		platform.Expect(200, patch, `{"url":"https://b.example.org/"}`)
		platform.Expect(200, patch, `{"headers":{"Authorization":null}}`)
		link.Expect(200, patch, `{"url":"https://c.example.org/"}`)
	})
}

func TestLinkManagesItsOwnHeaders(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		platform, link := acceptance.APICaller{T: t, Node: n}, newLinkCaller(t, n)
		patch := "PATCH /v1/endpoints/" + acceptance.FirstID(link.Expect(201, "POST /v1/endpoints",
			`{"url":"https://a.example.org/","headers":{"a":"1","b":"2"}}`))
		for _, name := range []string{"Host", "webhook-id", "webhook_id", "x-forwarded-for",
			"X-Real-IP", "X-HTTP-Method-Override", "Metadata-Flavor", "Accept-Encoding"} {
			headers := `"headers":{"` + name + `":"x"}}`
			link.Expect(422, patch, "{"+headers)
			link.Expect(422, "POST /v1/endpoints", `{"url":"https://z.example.org/",`+headers)
		}
		platform.Expect(200, patch, `{"headers":{"X-Real-IP":"x"}}`)
		platform.Expect(200, patch, `{"headers":{"X-Real-IP":null}}`)
		link.Expect(422, patch, `{"url":"https://b.example.org/","headers":{"a":"1"}}`)
		link.Expect(200, patch, `{"url":"https://b.example.org/","headers":{"a":"1","b":null}}`)
		platform.Expect(200, patch, `{"headers":{"a":"now the platform's"}}`)
		link.Expect(403, patch, `{"headers":{"a":null}}`)
	})
}

func TestLinkCannotSendHeadersToInternalHosts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		receiver := appliancetest.NewWebhookReceiver(t)
		platform, link := acceptance.APICaller{T: t, Node: n}, newLinkCaller(t, n)
		id, _ := n.AddEndpoint("https://a.example.org/")
		patch, test := "PATCH /v1/endpoints/"+id, "POST /v1/endpoints/"+id+"/test"
		link.Expect(200, patch, `{"headers":{"X-Role":"admin"}}`)
		platform.Expect(200, patch, `{"url":"`+receiver.URL+`/in"}`)
		link.Expect(200, test, `{"type":"blocked"}`)
		link.Expect(200, patch, `{"headers":{"X-Role":null}}`)
		link.Expect(422, patch, `{"headers":{"X-Role":"admin"}}`)
		link.Expect(200, test, `{"type":"allowed"}`)
		got := receiver.AcceptedBodies("/in")
		if len(got) != 1 || !strings.HasPrefix(got[0], `{"type":"allowed","timestamp":"`) {
			t.Errorf("the internal host got %q, want only the event without the header", got)
		}
	})
}

func TestLinksAndTestKeysHaveTheirOwnIdempotencyKeys(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		platform, link := acceptance.APICaller{T: t, Node: n}, newLinkCaller(t, n)
		testKey := newKeyCaller(t, n, "acme", cluster.CreateKeyRequest{IsTest: true})
		endpointID, _ := n.AddEndpoint(appliancetest.NewWebhookReceiver(t).URL)
		original := n.MustSubmit(map[string]any{"channel": "webhook", "to": endpointID, "body": "x"})
		n.WaitForStatus(original, "delivered")
		key := []string{"Idempotency-Key", "invoice-1"}
		resend := acceptance.FirstID(link.Expect(202, "POST /v1/messages/"+original+"/resend", "", key...))
		testMessage := acceptance.FirstID(testKey.Expect(202, "POST /v1/messages",
			`{"channel":"archive","body":"test"}`, key...))
		testKey.Expect(200, "POST /v1/messages/batch",
			`{"channel":"archive","body":"test","idempotency_key":"invoice-2"}`,
			"Content-Type", "application/x-ndjson")
		for _, value := range []string{"invoice-1", "invoice-2"} {
			response := platform.Expect(202, "POST /v1/messages", `{"channel":"archive","body":"live"}`,
				"Idempotency-Key", value)
			n.WaitForStatus(acceptance.FirstID(response), "stored")
		}
		if acceptance.FirstID(link.Expect(202, "POST /v1/messages/"+original+"/resend", "", key...)) != resend ||
			acceptance.FirstID(testKey.Expect(202, "POST /v1/messages", `{"channel":"archive","body":"test"}`,
				key...)) != testMessage {
			t.Error("a retry created another message")
		}
		link.Expect(200, "POST /v1/endpoints/"+endpointID+"/disable", "", key...)
		platform.Expect(200, "POST /v1/endpoints/"+endpointID+"/enable", "", key...)
		link.Expect(422, "POST /v1/endpoints/"+endpointID+"/enable", "", key...)
	})
}

// A link never sees the response of a host in allow_cidrs: not in a test, not in a list, and not
// after the link has moved the endpoint to a public URL.
func TestLinkCannotReadResponsesOfInternalHosts(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		platform, link := acceptance.APICaller{T: t, Node: n}, newLinkCaller(t, n)
		server := sim.NewUnstartedServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/failed" {
				w.WriteHeader(http.StatusGone)
			}
			io.WriteString(w, "internal data")
		}))
		server.Start()
		checkOnlyPlatformSees := func(request string) {
			t.Helper()
			for name, c := range map[string]acceptance.APICaller{"platform": platform, "link": link} {
				if got := c.Expect(200, request, ""); strings.Contains(got, "internal data") != (name == "platform") {
					t.Errorf("%s as the %s: got %s", request, name, got)
				}
			}
		}
		for _, status := range []string{"delivered", "failed"} {
			endpointID, _ := n.AddEndpoint(server.URL + "/" + status)
			path := "/v1/endpoints/" + endpointID
			checkOnlyPlatformSees("POST " + path + "/test")
			id := n.MustSubmit(map[string]any{"channel": "webhook", "to": endpointID, "body": "x"})
			n.WaitForStatus(id, status)
			link.Expect(200, "PATCH "+path, `{"url":"https://example.org/`+status+`"}`)
			checkOnlyPlatformSees("GET /v1/messages?endpoint=" + endpointID)
			checkOnlyPlatformSees("GET " + path + "/deliveries/" + id)
		}
	})
}

// A link that uses as much of a limit as it can still leaves a quarter for the account's keys.
func TestLinkCannotUseUpAccountLimits(t *testing.T) {
	testenv.SkipIfShort(t)
	const archiveMessage = `{"channel":"archive","body":"x"}`
	for limit, setLimit := range map[string]func(*account.Plan){
		"burst":         func(p *account.Plan) { p.RequestsPerMinute, p.Burst = 100, 20 },
		"rate":          func(p *account.Plan) { p.RequestsPerMinute, p.Burst = 20, 40 },
		"per_day":       func(p *account.Plan) { p.MessagesPerDay = 20 },
		"bytes_per_day": func(p *account.Plan) { p.BytesPerDay = message.Size(64 << 10) },
		"concurrent":    func(p *account.Plan) { p.MaxConcurrent = 8 },
	} {
		t.Run(limit, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
					plan := c.RateLimiting.Plans["enterprise"]
					plan.Name = "small"
					setLimit(&plan)
					c.RateLimiting.Enabled, c.RateLimiting.Plans["small"] = true, plan
				})
				_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Plan: new("small")})
				must(t, "change the plan", err)
				platform, link := acceptance.APICaller{T: t, Node: n}, newLinkCaller(t, n)
				endpointID, _ := n.AddEndpoint(appliancetest.NewWebhookReceiver(t).URL)
				id := n.MustSubmit(map[string]any{
					"channel": "webhook", "to": endpointID, "body": strings.Repeat("x", 1000),
				})
				n.WaitForStatus(id, "delivered")
				if limit == "concurrent" {
					for range 8 { // requests whose bodies never arrive
						conn := sim.Dial(t, strings.TrimPrefix(n.URL, "http://"))
						defer conn.Close()
						fmt.Fprintf(conn,
							"POST /v1/endpoints HTTP/1.1\r\nHost: x\r\nAuthorization: %s\r\nContent-Length: 9\r\n\r\n",
							link.Header[1])
					}
					time.Sleep(time.Second)
				}
				resends := 0
				for ; resends < 100; resends++ {
					if status, _ := n.Request("POST", "/v1/messages/"+id+"/resend", "", link.Header...); status != 202 {
						break
					}
				}
				link.Expect(429, "POST /v1/messages/"+id+"/resend", "")
				if limit != "concurrent" && resends < 8 {
					t.Errorf("the link resent only %d messages", resends)
				}
				for range 4 {
					platform.Expect(202, "POST /v1/messages", archiveMessage)
				}
			})
		})
	}
}

func TestTestKeyReachesNoLiveMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		live, test := acceptance.APICaller{T: t, Node: n},
			newKeyCaller(t, n, "acme", cluster.CreateKeyRequest{IsTest: true})
		scheduled := `{"channel":"webhook","to":"https://a.example.org/","body":"x","client_ref":"r","send_at":"` +
			time.Now().Add(time.Hour).Format(time.RFC3339) + `"}`
		liveID, testID := acceptance.FirstID(live.Expect(202, "POST /v1/messages", scheduled)),
			acceptance.FirstID(test.Expect(202, "POST /v1/messages", scheduled))
		storedID := n.MustSubmit(map[string]any{"channel": "archive", "body": "x"})
		n.WaitForStatus(storedID, "stored")
		for _, id := range []string{liveID, storedID} {
			test.Expect(404, "GET /v1/messages/"+id, "")
			test.Expect(404, "POST /v1/messages/"+id+"/cancel", "")
			test.Expect(404, "POST /v1/messages/"+id+"/resend", "")
		}
		checkFindsOnly := func(c acceptance.APICaller, request, want, other string) {
			t.Helper()
			if got := c.Expect(200, request, ""); !strings.Contains(got, want) || strings.Contains(got, other) {
				t.Errorf("%s: got %s, want %s but not %s", request, got, want, other)
			}
		}
		for _, query := range []string{"", "?client_ref=r", "?status=scheduled", "?channel=webhook"} {
			checkFindsOnly(test, "GET /v1/messages"+query, testID, liveID)
			checkFindsOnly(live, "GET /v1/messages"+query, liveID, testID)
		}
		checkFindsOnly(test, "POST /v1/messages/cancel?client_ref=r", testID, liveID)
		n.WaitForStatus(liveID, "scheduled")
		checkFindsOnly(test, "GET /v1/messages/counts?client_ref=r", "canceled", "scheduled")
		checkFindsOnly(live, "GET /v1/messages/counts?client_ref=r", "scheduled", "canceled")
		checkFindsOnly(live, "POST /v1/messages/cancel?client_ref=r", liveID, testID)
		test.Expect(202, "POST /v1/messages/"+testID+"/resend", "")
	})
}

// A test message is not reported to the account's callback URL, ignores the suppression list, and
// does not appear among an endpoint's deliveries. Its own callbacks cannot reach internal hosts.
func TestTestMessagesStayOutOfLiveData(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		live, test := acceptance.APICaller{T: t, Node: n},
			newKeyCaller(t, n, "acme", cluster.CreateKeyRequest{IsTest: true})
		receiver := appliancetest.NewWebhookReceiver(t)
		_, err := n.Admin.PatchAccount(t.Context(), "acme",
			account.FieldChanges{CallbackURL: new(receiver.URL + "/live")})
		must(t, "set the callback URL", err)
		endpointID, _ := n.AddEndpoint(receiver.URL + "/live")
		live.Expect(204, "PUT /v1/suppressions/ann@example.org", "")
		const email = `{"channel":"email","to":"ann@example.org","subject":"s","body":"b"`
		n.WaitForStatus(acceptance.FirstID(test.Expect(202, "POST /v1/messages", email+`}`)), "sent")
		test.Expect(202, "POST /v1/messages", email+`,"callback_url":"`+receiver.URL+`/own"}`)
		test.Expect(202, "POST /v1/messages", `{"channel":"webhook","type":"a","payload":{}}`)
		time.Sleep(time.Minute)
		if got := receiver.AcceptedBodies("/live"); len(got) > 0 {
			t.Errorf("the live receiver got %q", got)
		}
		if got := receiver.AcceptedBodies("/own"); len(got) > 0 {
			t.Errorf("a host in allow_cidrs got the callbacks %q", got)
		}
		if list := test.Expect(200, "GET /v1/messages?channel=webhook&status=failed", ""); !strings.Contains(list,
			"invalid_recipient") {
			t.Errorf("the test key cannot see why its callbacks failed: %s", list)
		}
		secrets, err := admin.Call[map[string]string](t.Context(), n.Admin.Client, "GET /accounts/acme/secret", nil)
		must(t, "read the secret", err)
		if want := (message.WebhookSecret{Secret: secrets["secret"]}).DeriveTestSecret().Secret; want == "" ||
			secrets["test_secret"] != want {
			t.Errorf("got the secrets %v, want the test secret %q", secrets, want)
		}
		if list := live.Expect(200, "GET /v1/messages?channel=webhook", ""); acceptance.FirstID(list) != "" {
			t.Errorf("a live key lists a test message or its callback: %s", list)
		}
		if list := newLinkCaller(t, n).Expect(200, "GET /v1/messages?endpoint="+endpointID,
			""); acceptance.FirstID(list) != "" {
			t.Errorf("the portal shows a test message: %s", list)
		}
	})
}

// A test key cannot turn itself into a credential with more access, and cannot change an account.
func TestTestKeyCannotGainLiveAccess(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		key, err := n.Admin.CreateKey(t.Context(), "acme", cluster.CreateKeyRequest{IsTest: true})
		must(t, "create a key", err)
		test := acceptance.APICaller{T: t, Node: n, Header: []string{"Authorization", "Bearer " + key.Secret}}
		test.Expect(400, "POST /v1/keys/rotate", `{"test":false}`)
		if got := test.Expect(201, "POST /v1/keys/rotate", ""); !strings.Contains(got, `"fb_test_`) {
			t.Errorf("the rotation returned %s", got)
		}
		// Whoever has a key can sign a link without asking the server.
		link := account.PortalLink{KeyID: key.ID, AccountID: "acme", ExpiresAt: time.Now().Add(time.Hour)}
		acceptance.APICaller{
			T: t, Node: n, Header: []string{"Authorization", "Bearer " + link.Sign(key.Secret)},
		}.Expect(401, "GET /v1/endpoints", "")

		platform := newKeyCaller(t, n, "", cluster.CreateKeyRequest{IsTest: true, IsPlatformKey: true})
		acme, err := admin.Call[account.Account](t.Context(), n.Admin.Client, "GET /accounts/acme", nil)
		must(t, "read the account", err)
		platform.Expect(200, "GET /v1/limits", "", "Forebay-Account", "acme", "Forebay-Plan", acme.Plan)
		platform.Expect(403, "GET /v1/limits", "", "Forebay-Account", "acme", "Forebay-Plan", "basic")
		platform.Expect(403, "GET /v1/limits", "", "Forebay-Account", "new", "Forebay-Plan", "basic")
	})
}
