//go:build system

package email

import (
	"slices"
	"strings"
	"sync"
	"testing"

	"forebay/appliance/test/testenv/fakes"
	"forebay/sink"
	"forebay/wal/message"
)

// This test sends emails to a real Exim server with STARTTLS and authentication. Every email that
// Exim accepts must be on Exim's disk exactly once.
func TestEximStoresEachAcceptedEmailOnce(t *testing.T) {
	server := fakes.StartExim(t)
	config := Config{Settings: Settings{
		Host: "127.0.0.1", Port: server.Port, Username: fakes.SMTPUser, Password: fakes.SMTPPassword, From: fromAddress,
		TLS: TLSStartTLS,
	},
		TLSConfig: server.ClientTLSConfig()}
	c := newTestChannel(t, config)
	const emailCount = 30
	var wg sync.WaitGroup
	for firstIndex := range 3 {
		wg.Go(func() {
			for n := firstIndex; n < emailCount; n += 3 {
				d := newDelivery(n, "müller@example.org")
				if n%2 == 0 {
					d.Record.To = "a@example.org"
				}
				d.Record.Body, d.Record.HTML = "Grüße\n.\n..\nFrom x", "<p>Grüße</p>"
				sendResult, err := c.Send(t.Context(), d)
				if err != nil || sendResult.ProviderID == "" {
					t.Errorf("email %d: got %+v, %v", n, sendResult, err)
				}
			}
		})
	}
	wg.Wait()
	if t.Failed() {
		return
	}
	texts := server.WaitForEmails(t, emailCount)
	for n := range emailCount {
		id := "<" + newDelivery(n, "").Record.ID.String() + "@mail.example.org>"
		matchCount := 0
		for _, text := range texts {
			if strings.Contains(text, "Message-ID: "+id) && strings.Contains(text, "multipart/alternative") {
				matchCount++
			}
		}
		if matchCount != 1 {
			t.Errorf("email %d is on disk %d times, want 1", n, matchCount)
		}
	}
	_, err := c.Send(t.Context(), newDelivery(emailCount, "nobody@example.org"))
	if got, deliveryErr := outcomeOf(t, err); got != "unclassified_failure" || deliveryErr.Code != "invalid_recipient" {
		t.Errorf("an unknown user: got %s, %v", got, err)
	}
	config.Password = "wrong"
	_, err = newTestChannel(t, config).Send(t.Context(), newDelivery(emailCount+1, "a@example.org"))
	if got, deliveryErr := outcomeOf(t, err); got != "channel_stopped" ||
		!strings.HasPrefix(deliveryErr.ChannelCode, "535") {
		t.Errorf("a wrong password: got %s, %v", got, err)
	}
}

// If Exim rejects one recipient of an email without RecipientStates, nobody gets the email. An email
// with only Bcc recipients reaches each of them without revealing any.
func TestEximDeliversToAllRecipientsOrNone(t *testing.T) {
	server := fakes.StartExim(t)
	c := newTestChannel(t, Config{TLSConfig: server.ClientTLSConfig(), Settings: Settings{
		Host: "127.0.0.1", Port: server.Port, TLS: TLSStartTLS, From: fromAddress,
		Username: fakes.SMTPUser, Password: fakes.SMTPPassword}})
	const ann, bob = "ann@hidden.example", "bob@hidden.example"
	d := newDelivery(1, ann)
	d.Record.Parts = &message.ChannelFields{To: []string{ann, "nobody@example.org", bob}}
	_, err := c.Send(t.Context(), d)
	if _, rejection := outcomeOf(t, err); !strings.Contains(rejection.Text, "recipient 2 of 3") {
		t.Errorf("got %v, want the position of the rejected recipient", err)
	}
	d.Record.Parts = &message.ChannelFields{To: []string{}, BCC: []string{ann, bob}}
	if _, err := c.Send(t.Context(), d); err != nil {
		t.Fatal(err)
	}
	for _, text := range server.WaitForEmails(t, 2) {
		if strings.Contains(text, "hidden") || !strings.Contains(text, "To: undisclosed-recipients:;") {
			t.Errorf("got:\n%s", text)
		}
	}
}

// Exim rejects one recipient and defers another. The retry goes only to the deferred one.
func TestEximDeliversOnceToEachRecipientThatItAccepts(t *testing.T) {
	server := fakes.StartExim(t)
	c := newTestChannel(t, Config{TLSConfig: server.ClientTLSConfig(), Settings: Settings{
		Host: "127.0.0.1", Port: server.Port, TLS: TLSStartTLS, From: fromAddress,
		Username: fakes.SMTPUser, Password: fakes.SMTPPassword}})
	d := newDelivery(1, "nobody@example.org")
	d.Record.Parts = &message.ChannelFields{CC: []string{"ann@example.org", "later@example.org"}}
	d.Record.TrackRecipients()
	send := func(wantOutcome sink.Outcome, want ...message.Status) {
		t.Helper()
		result, err := c.Send(t.Context(), d)
		d.Record.RecipientStates = result.RecipientStates
		var got []message.Status
		for _, r := range result.RecipientStates {
			got = append(got, r.Status)
		}
		if sink.OutcomeOf(sink.AsDeliveryError(err)) != wantOutcome || !slices.Equal(got, want) {
			t.Fatalf("got %v and the error %v, want %v and %v", got, err, want, wantOutcome)
		}
	}
	send(sink.OutcomeSent, message.Failed, message.Sent, message.Queued)
	send(sink.OutcomeTemporaryFailure, message.Failed, message.Sent, message.Queued)
	server.StopDeferringRecipients(t)
	send(sink.OutcomeSent, message.Failed, message.Sent, message.Sent)
	texts := strings.Join(server.WaitForEmails(t, 2), "")
	for _, address := range d.Record.Parts.CC {
		if got := strings.Count(texts, "for "+address); got != 1 { // in the Received header
			t.Errorf("%s has %d copies, want 1:\n%s", address, got, texts)
		}
	}
}
