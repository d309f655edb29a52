package channels

import (
	"cmp"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/delivery"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
)

// typeOnWhatsApp posts a text that a person has sent at the given time. sender has Meta's fields for the person.
func (f *replyFixture) typeOnWhatsApp(sender, text string, at time.Time) {
	f.t.Helper()
	f.postWhatsApp(http.StatusOK, fmt.Sprintf(`{%s,"id":"wamid.%d","timestamp":"%d","type":"text","text":{"body":%q}}`,
		cmp.Or(sender, `"from":"`+acceptance.Patient[1:]+`"`), at.UnixNano(), at.Unix(), text))
	time.Sleep(2 * time.Second)
}

func checkWhatsApp(n *appliancetest.Node, to, priority, wantStatus string) {
	m := acceptance.WhatsAppSubmission(to)
	m["priority"] = priority
	n.WaitForStatus(n.MustSubmit(m), wantStatus)
}

func TestStopOnWhatsAppBlocksAllButCriticalMessagesUntilStart(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startReplyFixture(t, options...)
		f.sendWhatsApp(f.bob, acceptance.Patient)
		f.sendSMS(f.Node, "twilio", "sent") // acme writes only by SMS

		f.typeOnWhatsApp("", "Cancel", time.Now())
		f.postWhatsApp(http.StatusOK, `{"from":"`+acceptance.Patient[1:]+
			`","id":"wamid.B","type":"button","button":{"text":"STOP","payload":"STOP"}}`)
		checkSuppressions(t, f.bob)

		later := acceptance.WhatsAppSubmission(acceptance.Patient)
		later["send_at"] = time.Now().Add(10 * time.Second)
		waiting := f.bob.MustSubmit(later)
		f.typeOnWhatsApp("", "Stop!", time.Now())
		checkSuppressions(t, f.bob, acceptance.Patient+",,wa")
		checkSuppressions(t, f.Node)
		f.bob.WaitForStatus(waiting, "suppressed")
		checkWhatsApp(f.bob, acceptance.Patient, "low", "suppressed")
		checkWhatsApp(f.bob, acceptance.Patient, "critical", "sent")
		sms := f.bob.MustSubmit(map[string]any{"channel": "sms", "to": acceptance.Patient, "body": "Sale"})
		f.bob.WaitForStatus(sms, "suppressed")

		// START lifts neither the account's own entry, nor a STOP that was typed after it.
		changeSuppressions(t, f.bob, 204, "PUT", acceptance.Patient, `{"reason":"unsubscribe"}`)
		f.typeOnWhatsApp("", "START", time.Now().Add(-time.Hour))
		checkSuppressions(t, f.bob, acceptance.Patient, acceptance.Patient+",,wa")
		f.typeOnWhatsApp("", "start", time.Now())
		checkSuppressions(t, f.bob, acceptance.Patient)

		// Meta passes on an old STOP late. Then the person uses the operator's word.
		f.typeOnWhatsApp("", "STOP", time.Now().Add(-time.Minute))
		checkSuppressions(t, f.bob, acceptance.Patient)
		f.typeOnWhatsApp("", "parar", time.Now())
		checkSuppressions(t, f.bob, acceptance.Patient, acceptance.Patient+",,wa")
		f.checkReplies("acme", "Cancel", "STOP", "Stop!", "START", "start", "STOP", "parar")
	})
}

func TestStopOnWhatsAppAddsAnEntryThatEarlierReleasesReadBeforeFinalizing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t, acceptance.BeforeFinalizing(t))
		f.sendWhatsApp(f.bob, acceptance.Patient)
		f.typeOnWhatsApp("", "STOP", time.Now())
		checkSuppressions(t, f.bob, acceptance.Patient)
		checkWhatsApp(f.bob, acceptance.Patient, "low", "suppressed")
	})
}

func TestStopOnWhatsAppCoversEachAddressOfThePerson(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startReplyFixture(t, options...)
		const userID = "US.13491208655302741918"
		for sender, addresses := range map[string][]string{
			`"from":"553188880001"`:  {"+5531988880001", "+553188880001"},
			`"from":"5215512345678"`: {"+525512345678", "+5215512345678"},
			`"from":"5491123456789"`: {"+541123456789", "+5491123456789"},

			`"from":"12025550188","from_user_id":"` + userID + `"`: {userID},
		} {
			f.sendWhatsApp(f.bob, addresses[0])
			for _, step := range [][2]string{{"STOP", "suppressed"}, {"START", "sent"}} {
				f.typeOnWhatsApp(sender, step[0], time.Now())
				for _, to := range addresses {
					checkWhatsApp(f.bob, to, "low", step[1])
				}
			}
		}
		checkSuppressions(t, f.bob)
	})
}

func TestFallbackIsBarredUntilTheProviderAcceptsThePersonAgain(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startReplyFixture(t, options...)
		sms := map[string]any{"channel": "sms", "provider": "twilio", "to": acceptance.Patient, "body": "Hello"}
		for _, optOut := range []func(){
			func() {
				f.hasOptedOut.Store(true)
				f.sendSMS(f.Node, "twilio", "failed")
				f.hasOptedOut.Store(false)
			},
			func() { // as with a Messaging Service
				f.sendSMS(f.Node, "twilio", "sent")
				f.RequestWithoutDefaultHeaders(http.MethodGet,
					*f.reportPath.Load()+"?MessageStatus=failed&ErrorCode=21610", "")
			},
		} {
			optOut()
			must(t, "stop", f.Stop())
			f.useNode(f.Restart())

			f.isTwilioDown.Store(true)
			barred := f.bob.MustSubmit(sms)
			time.Sleep(5 * time.Minute)
			f.bob.WaitForStatus(barred, "queued")
			f.sendSMS(f.bob, "vonage", "sent") // not as a fallback
			checkSuppressions(t, f.Node)
			checkSuppressions(t, f.bob)

			f.isTwilioDown.Store(false)
			time.Sleep(2 * time.Minute)
			f.bob.WaitForStatus(barred, "sent")
			f.isTwilioDown.Store(true)
			f.sendSMS(f.bob, "twilio", "sent")
			f.isTwilioDown.Store(false)
			time.Sleep(2 * time.Minute)
		}
	})
}

func TestErasureKeepsOptOutsUnlessAskedToRemoveThem(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startReplyFixture(t, options...)
		person := erasure.DataSubject{To: acceptance.Patient}
		f.sendSMS(f.bob, "twilio", "sent")
		f.replyBySMS("twilio", "SM1", "STOP")
		changeSuppressions(t, f.bob, 204, "PUT", acceptance.Patient, `{"reason":"bounce"}`)
		changeSuppressions(t, f.Node, 204, "PUT", acceptance.Patient, "")

		resp, err := f.Admin.Erase(t.Context(), person)
		if err != nil || resp.OptOutsKept != 2 || !strings.Contains(resp.NextSteps, "--remove-opt-outs") {
			t.Errorf("got %+v, %v; want two opt-outs kept", resp, err)
		}
		checkSuppressions(t, f.bob, acceptance.Patient+",sms,twilio")

		var export strings.Builder
		_, err = f.Admin.Stream(t.Context(), "POST /exports", person, &export)
		must(t, "export", err)
		lines := strings.Split(strings.TrimSpace(export.String()), "\n")
		if len(lines) != 2 || !strings.HasPrefix(lines[0], `{"account":"acme","suppression":{"address":"+`) ||
			!strings.HasSuffix(lines[1], `"scope":"sms","provider":"twilio"}}`) {
			t.Errorf("the export is %s", export.String())
		}
		f.sendSMS(f.bob, "twilio", "suppressed")

		if resp, err = f.Admin.EraseWithOptOuts(t.Context(), acceptance.Patient); err != nil || resp.OptOutsKept != 0 {
			t.Errorf("with the flag: got %+v, %v", resp, err)
		}
		checkSuppressions(t, f.Node)
		f.sendSMS(f.bob, "twilio", "sent")
	})
}

func (f *replyFixture) revokeReplyURL(provider string) {
	f.t.Helper()
	resp, err := admin.Call[delivery.RevokeReplyURLResponse](f.t.Context(), f.Admin.Client,
		"POST /providers/"+provider+"/revoke-reply-url", nil)
	if err != nil || !strings.HasSuffix(resp.ReplyURL, f.replyPath(provider)) {
		f.t.Fatalf("revoke the reply URL: got %+v, %v", resp, err)
	}
}

// The revocation comes from the database if the disk is lost, and otherwise from the replaced data.
func TestRestoreDoesNotBringBackRevokedReplyURL(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, isDiskLost := range map[string]bool{"lost disk": true, "embedded store": false} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				store := appliancetest.WithEmbeddedStore
				if isDiskLost {
					store = appliancetest.WithPostgres(pgtest.StartPostgres(t).URL())
				}
				f := startReplyFixture(t, store)
				leaked := f.replyPath("twilio")
				file, cfg := filepath.Join(t.TempDir(), "backup.zip"), f.StartupConfig()
				f.BackUp(file)
				f.revokeReplyURL("twilio")
				current := f.replyPath("twilio")
				time.Sleep(time.Second)
				must(t, "stop", f.Stop())

				opts := recovery.RestoreOptions{BackupFile: file, Component: "raft"}
				if isDiskLost {
					cfg.DataDir, opts.Component = filepath.Join(t.TempDir(), "data"), ""
				}
				_, err := recovery.Restore(t.Context(), cfg, opts)
				must(t, "restore", err)
				f.Node = appliancetest.StartWithConfig(t, cfg)

				leakedStatus, _ := f.postTwilio(leaked, "SM1", "Hello")
				currentStatus, _ := f.postTwilio(current, "SM2", "Hello")
				if leakedStatus != 403 || currentStatus != 200 {
					t.Errorf("the leaked URL gets %d and the new one %d, want 403 and 200", leakedStatus, currentStatus)
				}
			})
		})
	}
}

func TestReplyURLOfAnEarlierReleaseOutlastsTheTokenButNotARevocation(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startReplyFixture(t, acceptance.BeforeFinalizing(t))
		check := func(when, path string, want int) {
			t.Helper()
			if status, _ := f.postTwilio(path, "SM"+when, "Hello"); status != want {
				t.Errorf("%s: got %d, want %d", when, status, want)
			}
		}

		former := f.replyPath("twilio")
		check("before finalizing", former, 200)
		_, err := admin.Call[any](t.Context(), f.Admin.Client, "POST /providers/twilio/revoke-reply-url", nil)
		if err == nil || !strings.Contains(err.Error(), "upgrade finalize") {
			t.Errorf("revoking before finalizing: got %v", err)
		}

		acceptance.FinalizeUpgrade(t, f.Node)
		current := f.replyPath("twilio")
		if current == former {
			t.Error("the URL still has its former form")
		}
		time.Sleep(2 * time.Second)
		must(t, "stop", f.Stop())
		must(t, "replace the token", os.WriteFile(f.providerConfig["twilio"].HTTP.TokenFile, []byte("new"), 0o600))
		f.Node = f.Restart()
		check("the former URL, after a new token", former, 200)
		check("the current URL, after a new token", current, 200)

		f.revokeReplyURL("twilio")
		time.Sleep(2 * time.Second)
		check("the former URL, after a revocation", former, 403)
		check("the current URL, after a revocation", current, 403)
		check("the new URL", f.replyPath("twilio"), 200)
	})
}
