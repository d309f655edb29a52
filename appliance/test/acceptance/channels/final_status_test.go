package channels

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/tracking"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/sink"
	"forebay/sink/store/embedded"
	"forebay/sink/store/postgres"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// seedStore inserts messages into the store of a stopped node, as if they had been processed
// earlier.
func seedStore(t *testing.T, n *appliancetest.Node, batch ...message.Record) {
	t.Helper()
	var store sink.Store
	var err error
	if c := n.StartupConfig().WithDerivedFields(); c.UsesEmbeddedStore() {
		store, err = embedded.Open(embedded.Config{Dir: filepath.Join(c.DataDir, "store"),
			Settings: c.Database.Settings,
			Format:   sinktest.NewestFormat()})
	} else {
		store, err = postgres.New(postgres.Config{URL: c.Database.URL.Reveal(), Settings: c.Database.Settings,
			Format: sinktest.NewestFormat(), Network: fakes.Network(t)})
	}
	must(t, "open the store", err)
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()
	runErr := make(chan error, 1)
	go func() { runErr <- store.Run(ctx) }()
	must(t, "wait for the store", sink.WaitUntilUp(ctx, store))
	_, err = store.Insert(ctx, batch)
	must(t, "insert", err)
	stop()
	must(t, "run the store", <-runErr)
	must(t, "close the store", store.Close())
}

// TestUsageCountsResendsAndStatusReports checks three things: failed messages are resent only once,
// WhatsApp status reports advance a message's status, and the usage report counts the resulting
// statuses. The results must be the same after a restart.
func TestUsageCountsResendsAndStatusReports(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		secretsDir := t.TempDir()
		for name, text := range map[string]string{"app": "app secret\n", "verify": "verify token\n"} {
			must(t, "write a secret", os.WriteFile(filepath.Join(secretsDir, name), []byte(text), 0o600))
		}
		n := appliancetest.Start(t, func(c *config.Config) {
			c.Channels.WhatsApp.AppSecretFile, c.Channels.WhatsApp.VerifyTokenFile = filepath.Join(secretsDir, "app"),
				filepath.Join(secretsDir, "verify")
			c.Channels.WhatsApp.PhoneNumberID = fakes.WhatsAppNumberID
		})
		must(t, "stop", n.Stop())
		var batch []message.Record
		at := time.Now().Add(-time.Hour)
		for i := range 6 {
			r := message.Record{ID: message.NewID(uint64(at.UnixMilli()), uint16(i), 1, message.High, uint64(i)),
				Seq: uint64(1 + i),
				Message: message.Message{
					Account: "acme", Channel: message.ChannelArchive, Priority: message.High,
					Body: fmt.Sprint("failed ", i), ClientRef: "again",
				},
				State: message.State{
					Status: message.Failed, FailedAt: at.UTC().Truncate(time.Millisecond),
					Error: &message.Failure{Code: "store_refused", Category: "store"},
				}}
			if i == 4 {
				r.Channel, r.To, r.State = message.ChannelWhatsApp, "+4915112345678",
					message.State{
						Status: message.Sent, SentAt: at.UTC().Truncate(time.Millisecond),
						ProviderID: fakes.WhatsAppNumberID + " wamid.4",
						Attempts:   []message.Attempt{{Number: 1, At: at, Outcome: "sent"}},
					}
			}
			if i == 5 { // a callback, which does not count as one of the account's messages
				r.Channel, r.To, r.IsCallback = message.ChannelWebhook, "https://callback.invalid/", true
			}
			batch = append(batch, r)
		}
		seedStore(t, n, batch...)
		n = n.Restart()

		unknownID, err := message.ParseID("019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f")
		must(t, "parse an ID", err)
		failedIDs := []message.ID{batch[0].ID, batch[1].ID, batch[2].ID, batch[3].ID, unknownID}
		for i, dryRun := range []bool{true, false, false} {
			a, err := n.Admin.ResendMessages(context.Background(),
				tracking.ResendRequest{IDs: failedIDs, DryRun: dryRun})
			must(t, "resend", err)
			if a.MatchedCount != 4 || len(a.Rejected) != 1 || a.ResentCount != []int{0, 4, 0}[i] ||
				a.AlreadyResentCount != []int{0, 0, 4}[i] {
				t.Errorf("resend, dry run %v: %+v", dryRun, a)
			}
		}
		// Wait until the resent messages have left the WAL. They have the same client_ref as the
		// originals. A later step cancels by client_ref, and must not find the resent messages in
		// the WAL.
		appliancetest.WaitUntilDrained(t, n.Admin)
		if status, text := n.Request("GET", "/v1/messages?client_ref=again", ""); status != 200 ||
			!strings.Contains(text, `"resend_of":"`+batch[0].ID.String()) ||
			!strings.Contains(text, `"priority":"low"`) {
			t.Errorf("the new message: %d %s", status, text)
		}
		if status, text := n.Request("GET", "/v1/messages/"+batch[0].ID.String(), ""); status != 200 ||
			!strings.Contains(text, `"status":"failed"`) {
			t.Errorf("the failed original: got %d %s, want it unchanged", status, text)
		}
		// The WhatsApp message still awaits its report.
		for path, want := range map[string]int{batch[0].ID.String() + "/cancel": 409, "cancel?client_ref=again": 202} {
			if status, text := n.Request("POST", "/v1/messages/"+path, ""); status != want {
				t.Errorf("POST %s: %d %s, want %d", path, status, text, want)
			}
		}

		body := fakes.WhatsAppStatusBody(map[string]any{
			"id": "wamid.4", "status": "read", "timestamp": fmt.Sprint(time.Now().Unix()),
		},
			map[string]any{"id": "wamid.4", "status": "delivered", "timestamp": fmt.Sprint(time.Now().Unix() - 1)},
			map[string]any{"id": "wamid.unheard", "status": "delivered", "timestamp": fmt.Sprint(time.Now().Unix())})
		sum := hmac.New(sha256.New, []byte("app secret"))
		sum.Write(body)
		signature := "sha256=" + hex.EncodeToString(sum.Sum(nil))
		const hook = "/hooks/whatsapp"
		if status, _ := n.RequestWithoutDefaultHeaders("POST", hook, string(body), "X-Hub-Signature-256",
			strings.Replace(signature, "=", "=0", 1)); status != 403 {
			t.Errorf("forged reports: %d, want 403", status)
		}
		if status, text := n.Request("GET", "/v1/messages/"+batch[4].ID.String(), ""); !strings.Contains(text,
			`"status":"sent"`) {
			t.Errorf("after forged reports: %d %s, want it sent", status, text)
		}
		for range 2 {
			if status, text := n.RequestWithoutDefaultHeaders("POST", hook, string(body), "X-Hub-Signature-256",
				signature); status != 200 {
				t.Errorf("reports: %d %s, want 200", status, text)
			}
		}
		if status, text := n.RequestWithoutDefaultHeaders("GET",
			hook+"?hub.mode=subscribe&hub.verify_token=verify+token&hub.challenge=17", ""); status != 200 ||
			text != "17" {
			t.Errorf("subscription: %d %s, want the challenge", status, text)
		}
		appliancetest.WaitUntilDrained(t, n.Admin)
		for range 2 {
			status, text := n.Request("GET", "/v1/messages/"+batch[4].ID.String(), "")
			if status != 200 || !strings.Contains(text, `"status":"read"`) ||
				!strings.Contains(text, `"delivered_at"`) {
				t.Errorf("after the reports: %d %s, want it read", status, text)
			}
			u, err := n.Admin.Usage(context.Background(), "acme", at.UTC().Format("2006-01"))
			must(t, "usage", err)
			counts := map[string]uint64{}
			for _, c := range u.Data {
				counts[c.Channel+" "+c.Status] += c.Count
			}
			if counts["archive failed"] != 4 || counts["whatsapp read"] != 1 || counts["archive stored"] != 4 {
				t.Errorf("usage %v, want 4 failed, 4 stored and 1 read", counts)
			}
			must(t, "stop", n.Stop())
			n = n.Restart()
		}
	})
}

// TestRepeatedDeliveryReportCausesOneCallback checks that a status report causes a callback only if
// the report changes the message's state. When the provider repeats the report, no further callback
// is sent.
func TestRepeatedDeliveryReportCausesOneCallback(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		secret := filepath.Join(t.TempDir(), "app")
		must(t, "write a secret", os.WriteFile(secret, []byte("app secret"), 0o600))
		n := appliancetest.Start(t, func(c *config.Config) {
			c.Channels.WhatsApp.AppSecretFile, c.Channels.WhatsApp.PhoneNumberID = secret, fakes.WhatsAppNumberID
		})
		must(t, "stop", n.Stop())
		at := time.Now().Add(-time.Minute)
		r := message.Record{ID: message.NewID(uint64(at.UnixMilli()), 0, 1, message.High, 1), Seq: 1,
			Message: message.Message{
				Account: "acme", Channel: message.ChannelWhatsApp, To: "+4915112345678", Body: "b",
				CallbackURL: "https://callback.invalid/",
			},
			State: message.State{
				Status: message.Delivered, SentAt: at.UTC(), DeliveredAt: at.UTC(),
				ProviderID: fakes.WhatsAppNumberID + " wamid.1",
			}}
		seedStore(t, n, r)
		n = n.Restart()
		callbackCount := func() int {
			_, text := n.Request("GET", "/v1/messages?channel=webhook", "")
			return strings.Count(text, `"channel":"webhook"`)
		}
		postReport := func(status string) {
			t.Helper()
			// The node cannot use biz_opaque_callback_data to identify the message, because the
			// value here has no signature. The node uses Meta's message ID instead.
			body := fakes.WhatsAppStatusBody(map[string]any{
				"id": "wamid.1", "status": status, "timestamp": fmt.Sprint(at.Unix()),
				"biz_opaque_callback_data": r.ID.String(),
			})
			mac := hmac.New(sha256.New, []byte("app secret"))
			mac.Write(body)
			if code, text := n.RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", string(body),
				"X-Hub-Signature-256", "sha256="+hex.EncodeToString(mac.Sum(nil))); code != 200 {
				t.Fatalf("report: %d %s", code, text)
			}
		}
		for _, status := range []string{"sent", "delivered", "read", "read", "delivered", "read"} {
			postReport(status)
		}
		if got := callbackCount(); got != 1 {
			t.Errorf("got %d callbacks, want one, for the status read", got)
		}
	})
}

// formatWhatsAppStatusCounts formats the number of WhatsApp messages by final status, summed over
// the metrics of all nodes.
func formatWhatsAppStatusCounts(t *testing.T, nodes map[uint16]*appliancetest.Node) string {
	t.Helper()
	countsByStatus := map[string]float64{}
	for _, status := range []string{"sent", "delivered", "read", "undelivered", "failed"} {
		for _, n := range nodes {
			if v := n.Metric(`forebay_messages_final_total{channel="whatsapp",status="` + status + `"}`); v > 0 {
				countsByStatus[status] += v
			}
		}
	}
	return fmt.Sprint(countsByStatus)
}

// TestClusterCountsFinalStatusOnce checks that the final status metric counts each sent message
// exactly once. The message is counted when its provider reports the result. Reports may be
// repeated, may arrive in any order, and may go to any node.
func TestClusterCountsFinalStatusOnce(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		whatsApp := acceptance.NewUnlimitedWhatsAppServer(t, 1, nil)
		whatsApp.PauseUpdates()
		c := appliancetest.StartCluster(t, 2, acceptance.WithWhatsApp(t, whatsApp))
		var ids []string
		for i := range 4 {
			ids = append(ids, c.Nodes[1].MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(i))))
		}
		for _, id := range ids {
			c.Nodes[1].WaitForStatus(id, "sent")
		}
		if got := formatWhatsAppStatusCounts(t, c.Nodes); got != "map[]" {
			t.Errorf("final counts before any report: got %s, want none", got)
		}
		postReport := func(node uint16, i int, status string) {
			t.Helper()
			update := map[string]any{"id": c.Nodes[1].GetMessage(ids[i]).ProviderID, "status": status,
				"timestamp":                strconv.FormatInt(time.Now().Unix(), 10),
				"biz_opaque_callback_data": whatsApp.CallbackData(ids[i])}
			if status == "failed" {
				update["errors"] = []any{map[string]any{"code": 131026, "title": "Message undeliverable"}}
			}
			body := fakes.WhatsAppStatusBody(update)
			if code, text := c.Nodes[node].RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", string(body),
				"X-Hub-Signature-256", fakes.HubSignature(fakes.WhatsAppAppSecret, body)); code != 200 {
				t.Fatalf("report: %d %s", code, text)
			}
		}
		for range 2 {
			for node := range c.Nodes {
				postReport(node, 0, "failed")
				postReport(node, 1, "delivered")
				postReport(node, 2, "read")
				postReport(node, 2, "delivered")
				postReport(node, 3, "sent")
			}
		}
		if got, want := formatWhatsAppStatusCounts(t, c.Nodes), "map[delivered:1 read:1 undelivered:1]"; got != want {
			t.Errorf("final counts: got %s, want %s", got, want)
		}
		c.Stop(1)
		c.Start(1)
		finalCountsBefore := formatWhatsAppStatusCounts(t, c.Nodes)
		postReport(2, 0, "failed")
		postReport(1, 1, "read")
		if got := formatWhatsAppStatusCounts(t, c.Nodes); got != finalCountsBefore {
			t.Errorf("final counts after reports on messages that were final before the restart: got %s, want %s",
				got, finalCountsBefore)
		}
	})
}

// sentRecordsWithoutReport returns n messages that have the status "sent" and no delivery report
// from the provider. The parameter age is how long ago the messages were sent.
func sentRecordsWithoutReport(age time.Duration, n int) (batch []message.Record) {
	at := time.Now().Add(-age)
	for i := range n {
		batch = append(batch, message.Record{ID: message.NewID(uint64(at.UnixMilli()), uint16(i), 1, message.High, 1),
			Seq: uint64(at.UnixMilli()) + uint64(i),
			Message: message.Message{
				Account: "acme", Channel: message.ChannelWhatsApp, To: "+4915112345678", Body: "b",
				CallbackURL: "https://callback.invalid/",
			},
			State: message.State{
				Status: message.Sent, SentAt: at.UTC(),
				ProviderID: fakes.WhatsAppNumberID + " wamid." + age.String() + string(rune('0'+i)),
			}})
	}
	return batch
}

// TestSentMessageWithoutReportBecomesFinal sends a message for which the provider posts no status
// report. The message must become final after 30 days, and no earlier. A report that arrives after
// that must change nothing.
func TestSentMessageWithoutReportBecomesFinal(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		whatsApp := acceptance.NewUnlimitedWhatsAppServer(t, 1, nil)
		n := appliancetest.Start(t, acceptance.WithWhatsApp(t, whatsApp))
		must(t, "stop", n.Stop())
		oldRecords, recentRecords := sentRecordsWithoutReport(message.MaxDeliveryReportWait+time.Minute, 4),
			sentRecordsWithoutReport(message.MaxDeliveryReportWait-10*time.Minute, 3)
		// The oldest message has been final all along, because it expects no report.
		oldRecords[0].ReportExpectation = message.ReportNotExpected
		seedStore(t, n, append(oldRecords, recentRecords...)...)
		alreadyFinal, oldRecords := oldRecords[0], oldRecords[1:]
		n = n.Restart()
		for _, r := range oldRecords {
			appliancetest.Eventually(t, time.Minute, r.ID.String()+" is final", func() bool {
				v := n.GetMessage(r.ID.String())
				return v.Final && v.Status == "sent" && v.Error.Code == message.CodeNoDeliveryReport
			})
		}
		wantSMS(t, n, alreadyFinal.ID.String(), "sent final")
		for _, r := range recentRecords {
			if v := n.GetMessage(r.ID.String()); v.Final || v.Error.Code != "" {
				t.Errorf("%s was finalized too early: %+v", r.ID, v)
			}
		}
		body := fakes.WhatsAppStatusBody(map[string]any{
			"id": message.UnprefixedProviderID(oldRecords[0].ProviderID), "status": "delivered",
			"timestamp": strconv.FormatInt(time.Now().Unix(), 10),
		})
		status, text := n.RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", string(body), "X-Hub-Signature-256",
			fakes.HubSignature(fakes.WhatsAppAppSecret, body))
		if v := n.GetMessage(oldRecords[0].ID.String()); status != 200 || v.Status != "sent" || !v.Final {
			t.Errorf("after a late report (%d %s): got %+v, want final and sent", status, text, v)
		}
		if finalCount, sentCount := n.Metric(`forebay_messages_final_total{channel="whatsapp"`),
			n.Metric(`forebay_messages_final_total{channel="whatsapp",status="sent"}`); finalCount != 3 ||
			sentCount != 3 {
			t.Errorf("the metric counts %v final messages, %v of them sent; want 3 and 3", finalCount, sentCount)
		}
	})
}
