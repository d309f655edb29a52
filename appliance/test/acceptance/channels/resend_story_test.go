package channels

import (
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/tracking"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

type messagePage = httpapi.Page[httpapi.MessageView]

func mustCallAdmin[T any](t *testing.T, n *appliancetest.Node, request string) T {
	t.Helper()
	v, err := admin.Call[T](t.Context(), n.Admin.Client, request, nil)
	must(t, request, err)
	return v
}

func TestFailedMeansThatNoResendHasArrivedEither(t *testing.T) {
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks, acceptance.WithLongBackoff)...)
		receiver := newRepairableReceiver(t)
		receiver.respondWith(http.StatusInternalServerError)
		receiver.start()
		id, _ := n.AddEndpoint(receiver.url("/"))

		const count = 130 // more than one page, and than one batch of the search
		var event string
		for range count {
			event = n.MustSubmit(map[string]any{"channel": "webhook", "type": "a.b", "body": "{}", "ttl_seconds": 5})
		}
		check := func(when string, waiting, failed int, resendOutcome, summary string) {
			t.Helper()
			var listed []httpapi.MessageView
			for page := (messagePage{HasMore: true}); page.HasMore; listed = append(listed, page.Data...) {
				page = getJSON[messagePage](t, n, "/v1/messages?outcome=failed&endpoint="+id+"&cursor="+page.NextCursor)
			}
			if h := healthOf(
				t,
				n,
				id,
			); h.Waiting.Count != waiting || h.Failed.Count != failed ||
				len(listed) != failed {
				t.Errorf(
					"%s: got %+v and %d listed, want %d waiting and %d failed",
					when,
					h,
					len(listed),
					waiting,
					failed,
				)
			}

			resend := getJSON[httpapi.MessageView](t, n, "/v1/messages/"+event).Deliveries[0].Resend
			if (resend == nil) != (resendOutcome == "") || (resend != nil && resend.Outcome != resendOutcome) {
				t.Errorf("%s: got the resend %+v, want %q", when, resend, resendOutcome)
			}
			counts := mustCallAdmin[httpapi.MessageView](t, n, "GET /messages/"+event).DeliverySummary.Counts
			if counts[summary] != 1 {
				t.Errorf("%s: got the summary %v, want %s", when, counts, summary)
			}
		}
		resendAll := func(status string) {
			mustPost(t, n, "/v1/endpoints/"+id+"/resend", `{"since": "1999-01-01T00:00:00Z", "status": "`+status+`"}`)
			time.Sleep(2 * time.Second)
		}

		time.Sleep(20 * time.Second)
		check("after the failures", 0, count, "", "failed")
		if h := getJSON[httpapi.EndpointHealthView](
			t,
			n,
			"/v1/endpoints/"+id+"/health?limit=7",
		); h.Failed != (httpapi.BoundedCount{Count: 7, IsLowerBound: true}) {
			t.Errorf("with a limit: got %+v, want at least 7", h.Failed)
		}

		resendAll("failed")
		check("while the resends wait", count, 0, "pending", "retrying")
		time.Sleep(20 * time.Second)
		check("after the resends have failed", 0, count, "failed", "failed")

		receiver.respondWith(http.StatusOK)
		resendAll("failed")
		check("after the next resends have arrived", 0, 0, "arrived", "delivered")
		if page := getJSON[messagePage](t, n, "/v1/messages?status=expired&endpoint="+id); len(page.Data) != 20 ||
			page.Data[0].Resend.Outcome != "arrived" {
			t.Errorf("status=expired: got %+v, want the expired messages with their resends", page)
		}
	})
}

func TestFailedResendOfWhatHadArrivedIsNoFailure(t *testing.T) {
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		receiver := newRepairableReceiver(t)
		receiver.start()
		n.AddEndpoint(receiver.url("/first"))
		time.Sleep(time.Second)
		id, _ := n.AddEndpoint(receiver.url("/second"))
		n.MustSubmit(map[string]any{"channel": "webhook", "type": "a.b", "body": "{}", "ttl_seconds": 5})
		acceptance.SubmitWebhook(n, id, map[string]any{"ttl_seconds": 5})
		time.Sleep(time.Second)

		receiver.respondWith(http.StatusInternalServerError)
		mustPost(t, n, "/v1/endpoints/"+id+"/resend", `{"since": "1999-01-01T00:00:00Z", "status": "all"}`)
		time.Sleep(20 * time.Second)
		expired := getJSON[messagePage](t, n, "/v1/messages?status=expired&endpoint="+id).Data
		if len(expired) != 2 || !expired[0].OriginalArrived || !expired[1].OriginalArrived {
			t.Errorf("got %+v, want two resends whose originals have arrived", expired)
		}
		if got := healthOf(t, n, id).Failed.Count; got != 0 {
			t.Errorf("got %d failed, want none", got)
		}
	})
}

func TestNodeWithoutTheDatabaseAsksOthersAboutResends(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		database := pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, appliancetest.WithPostgres(database.URL()))
		id := acceptance.SubmitWebhook(c.Nodes[1], appliancetest.NewWebhookReceiver(t).URL, nil)
		c.Nodes[1].WaitForStatus(id, "delivered")
		mustPost(t, c.Nodes[1], "/v1/messages/"+id+"/resend", "")

		sim.NetworkOf(t).Partition(appliancetest.HostName(2), database.Host())
		defer sim.NetworkOf(t).Heal()
		time.Sleep(30 * time.Second)
		got := getJSON[httpapi.MessageView](t, c.Nodes[2], "/v1/messages/"+id)
		if got.Resend == nil || got.Resend.Outcome != "arrived" {
			t.Errorf("got %+v, want the message with its resend", got)
		}
	})
}

func TestFailedAfterListsEveryKindOfFailureByWhenItHappened(t *testing.T) {
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks, acceptance.WithCapture)...)
		_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "hold the webhooks", err)
		n.Request(http.MethodPut, "/v1/suppressions/ann@example.org", "{}")
		n.MustSubmit(acceptance.EmailTo("ann@example.org"))
		expired := acceptance.SubmitWebhook(n, "http://127.0.0.1:9/", map[string]any{"ttl_seconds": 10})
		waiting := acceptance.SubmitWebhook(n, "http://127.0.0.1:9/", nil)
		acceptance.SubmitWebhook(n, "http://127.0.0.1:9/", map[string]any{"send_at": time.Now().Add(time.Hour)})

		time.Sleep(5 * time.Second)
		since := time.Now().Format(time.RFC3339Nano)
		time.Sleep(time.Second)
		suppressed := n.MustSubmit(acceptance.EmailTo("ann@example.org"))
		n.MustSubmit(acceptance.EmailTo("bob@example.org"))
		n.WaitForStatus(expired, "expired")
		useTestKey(t, n)
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("failed@example.org")), "failed")

		for query, want := range map[string][]string{
			"failed_after=" + url.QueryEscape(since): {suppressed, expired},
			"outcome=waiting":                        {waiting},
			"outcome=waiting&account=acme":           {waiting},
			"outcome=waiting&callbacks=only":         nil,
		} {
			var got []string
			for _, m := range mustCallAdmin[messagePage](t, n, "GET /messages?"+query).Data {
				got = append(got, m.ID.String())
			}
			if !slices.Equal(got, want) {
				t.Errorf("%s: got %v, want %v", query, got, want)
			}
		}
	})
}

func TestPartlySentEmailIsResentToThoseWhoMissedIt(t *testing.T) {
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, append(options, acceptance.WithSMTPRelay(relay))...)
		for _, address := range []string{"ann@example.org", "eve@example.org"} {
			n.Request(http.MethodPut, "/v1/suppressions/"+address, "{}")
		}
		fields := acceptance.EmailTo("ann@example.org")
		fields["cc"], fields["bcc"] = []string{"Bob Baker <bob@example.org>"}, []string{"Eve@example.org"}
		id := n.MustSubmit(fields)
		n.WaitForStatus(id, "sent")

		check := func(when string, wantEnvelopes, wantOutcomes []string) {
			t.Helper()
			time.Sleep(2 * time.Second)
			var envelopes, outcomes []string
			for _, email := range relay.RecentEmails()[1:] {
				envelopes = append(envelopes, email.To)
			}
			listed := getJSON[messagePage](t, n, "/v1/messages").Data
			for _, recipient := range listed[len(listed)-1].LeftOut {
				outcomes = append(outcomes, recipient.Resend.Outcome)
			}
			if !slices.Equal(envelopes, wantEnvelopes) || !slices.Equal(outcomes, wantOutcomes) {
				t.Errorf("%s: got copies to %q and the outcomes %q, want %q and %q", when, envelopes, outcomes,
					wantEnvelopes, wantOutcomes)
			}
		}
		resendToMissed := func() {
			mustCallAdmin[tracking.ResendOneResponse](t, n, "POST /messages/"+id+"/resend?recipients=missed")
		}

		n.Request(http.MethodDelete, "/v1/suppressions/eve@example.org", "")
		resendToMissed()
		check("with one entry lifted", []string{"Eve@example.org"}, []string{"failed", "arrived"})
		if text := acceptance.LastEmail(relay).Text; strings.Contains(strings.ToLower(text), "eve@") {
			t.Errorf("the copy shows its Bcc recipient:\n%s", text)
		}

		mustPost(t, n, "/v1/messages/"+id+"/resend", "")
		toAll := []string{"Eve@example.org", "bob@example.org Eve@example.org"}
		check("after a plain resend", toAll, []string{"failed", "arrived"})

		n.Request(http.MethodDelete, "/v1/suppressions/ann@example.org", "")
		resendToMissed()
		resendToMissed()
		check("with both lifted", append(toAll, "ann@example.org"), []string{"arrived", "arrived"})
	})
}

func TestEachMissedRecipientHasTheirOwnStory(t *testing.T) {
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, append(options, acceptance.WithSMTPRelay(relay))...)
		for _, address := range []string{"ann@example.org", "eve@example.org"} {
			n.Request(http.MethodPut, "/v1/suppressions/"+address, "{}")
		}
		fields := acceptance.EmailTo("ann@example.org")
		fields["cc"] = []string{"bob@example.org", "eve@example.org"}
		id := n.MustSubmit(fields)
		n.WaitForStatus(id, "sent")

		n.Request(http.MethodDelete, "/v1/suppressions/eve@example.org", "")
		mustPost(t, n, "/v1/messages/"+id+"/resend", "")
		time.Sleep(2 * time.Second)
		mustCallAdmin[tracking.ResendOneResponse](t, n, "POST /messages/"+id+"/resend?recipients=missed")
		time.Sleep(2 * time.Second)

		leftOut := getJSON[httpapi.MessageView](t, n, "/v1/messages/"+id).LeftOut
		if got := len(relay.RecentEmails()); got != 2 || leftOut[1].Resend.Outcome != "arrived" {
			t.Errorf("got %d emails and %+v, want the copy to everyone to count for Eve", got, leftOut[1].Resend)
		}
		failed := getJSON[messagePage](t, n, "/v1/messages?outcome=failed").Data
		if len(failed) != 1 || failed[0].To != "ann@example.org" || failed[0].OriginalArrived {
			t.Errorf("got the failures %+v, want the copy for Ann, who has nothing", failed)
		}
	})
}

func TestResendThatCannotOrMustNotArriveIsRefused(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, acceptance.WithSMTPRelay(relay))
		endpoint, _ := n.AddEndpoint(appliancetest.NewWebhookReceiver(t).URL)
		webhook, email := acceptance.SubmitWebhook(
			n,
			endpoint,
			nil,
		), n.MustSubmit(
			acceptance.EmailTo("ann@example.org"),
		)
		n.WaitForStatus(webhook, "delivered")
		n.WaitForStatus(email, "sent")

		wantRefusal := func(id, code string) {
			t.Helper()
			_, err := admin.Call[any](t.Context(), n.Admin.Client, "POST /messages/"+id+"/resend", nil)
			view := mustCallAdmin[httpapi.MessageView](t, n, "GET /messages/"+id)
			batch, _ := n.Admin.ResendMessages(t.Context(), tracking.ResendRequest{IDs: []message.ID{view.ID}})
			if !problem.Is(err, problem.NotResendable) || view.ResendRefusal != code ||
				len(batch.Rejected) != 1 || batch.Rejected[0].Code != code {
				t.Errorf("got %v, %q and %+v, want the refusal %s", err, view.ResendRefusal, batch, code)
			}
		}

		mustPost(t, n, "/v1/endpoints/"+endpoint+"/disable", "")
		wantRefusal(webhook, "endpoint_disabled")
		for path, body := range map[string]string{
			"/v1/messages/" + webhook + "/resend":   "",
			"/v1/endpoints/" + endpoint + "/retry":  "",
			"/v1/endpoints/" + endpoint + "/resend": `{"since": "1999-01-01T00:00:00Z", "status": "all"}`,
		} {
			if status, text := n.Request(http.MethodPost, path, body); status != http.StatusConflict {
				t.Errorf("POST %s: got %d %s, want 409", path, status, text)
			}
		}

		n.Request(http.MethodDelete, "/v1/endpoints/"+endpoint, "")
		wantRefusal(webhook, "endpoint_deleted")

		scheduled := acceptance.EmailTo("bob@example.org")
		scheduled["send_at"] = time.Now().Add(10 * time.Second)
		n.MustSubmit(scheduled)
		must(t, "delete the account", n.Admin.DeleteAccount(t.Context(), "acme", "send"))
		wantRefusal(email, "account_deleted")
		time.Sleep(20 * time.Second)
		if emails := relay.RecentEmails(); len(emails) != 2 || emails[1].To != "bob@example.org" {
			t.Errorf("got %+v, want the email that was waiting, and no copy", emails)
		}
	})
}
