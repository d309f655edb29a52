package reports

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/sink"
	"forebay/sink/channel/email"
	"forebay/wal/message"
)

// storeWithDelayedProviderID is a fake store that holds one email. Until availableAt, a lookup by
// provider ID does not find the email. The store records the reports and suppressions that it
// receives.
type storeWithDelayedProviderID struct {
	sink.Store
	availableAt  time.Time
	reports      []message.Report
	suppressions []message.Suppression
}

func (s *storeWithDelayedProviderID) GetWithContent(
	context.Context, string, message.ID,
) (message.Record, error) {
	return message.Record{}, message.ErrNotFound
}

func (s *storeWithDelayedProviderID) FindByProviderID(
	context.Context, message.Channel, ...string,
) ([]message.Record, error) {
	if time.Now().Before(s.availableAt) {
		return nil, nil
	}
	mail := message.Message{Account: "acme", Channel: message.ChannelEmail, To: "ann@example.org"}
	sent := message.State{ProviderID: sesID, SentAt: s.availableAt}
	return []message.Record{{Message: mail, State: sent}}, nil
}

func (s *storeWithDelayedProviderID) ApplyReports(_ context.Context, list []message.Report) error {
	s.reports = append(s.reports, list...)
	return nil
}

func (s *storeWithDelayedProviderID) UpdateSuppressions(_ context.Context, list []message.Suppression, _ int) error {
	s.suppressions = append(s.suppressions, list...)
	return nil
}

type noCallbackURL struct{ Channels }

func (noCallbackURL) NewCallbackWith(*message.Record, httpapi.StatusUpdate) *message.Record {
	return nil
}

type fixedSettings config.Config

func (s fixedSettings) RunningConfig() config.Config { return config.Config(s) }

const sesID = "0100018c2f5e7a1b-6d1c0b52-93f4-4e0a-8a57-c1d2e3f40516-000000"

const bounceWithProviderID = `Content-Type: multipart/report; report-type=delivery-status; boundary=b

--b
Content-Type: message/delivery-status

Final-Recipient: rfc822; ann@example.org
Action: failed
Status: 5.1.1

--b
Content-Type: text/rfc822-headers

Message-ID: <` + sesID + `@provider.example>

--b--
`

// If a provider already knows that an address is invalid, it reports the bounce immediately. The
// report identifies the email by the provider's own ID. The bounce must be applied even if the
// store has not recorded that provider ID yet.
func TestBounceIsAppliedEvenIfItArrivesBeforeProviderIDIsStored(t *testing.T) {
	for name, c := range map[string]struct {
		storedAfter, wantElapsed time.Duration
		wantApplied              int
	}{
		"ID already stored":       {0, 0, 1},
		"ID stored shortly after": {300 * time.Millisecond, time.Second, 1},
		"unknown email":           {time.Hour, time.Second, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			store := &storeWithDelayedProviderID{availableAt: start.Add(c.storedAfter)}
			var settings config.Config
			settings.Channels.Bounces.Secret = "hush"
			cfg := Config{Store: store, Tracker: store, Settings: fixedSettings(settings),
				Channels: noCallbackURL{}, Logger: slog.New(slog.DiscardHandler)}
			h := newUnconfiguredHandler(cfg)
			header := http.Header{"Authorization": {"Bearer hush"}}
			body := strings.ReplaceAll(bounceWithProviderID, "\n", "\r\n")
			err := h.ReceiveReport(t.Context(), "email", header, []byte(body))
			elapsed := time.Since(start)
			if err != nil || len(store.reports) != c.wantApplied || len(store.suppressions) != c.wantApplied ||
				elapsed != c.wantElapsed {
				t.Errorf("%s: after %v, got reports %v and suppressions %v, error %v; want %d of each after %v",
					name, elapsed, store.reports, store.suppressions, err, c.wantApplied, c.wantElapsed)
			}
		})
	}
}

func TestReportWithoutAddressIsMatchedByUnguessableProviderID(t *testing.T) {
	h := Handler{cfg: Config{Store: &storeWithDelayedProviderID{}}}
	_, err := h.findMessageForReport(t.Context(), email.Report{ProviderIDs: []string{sesID}})
	if err != nil {
		t.Error(err)
	}
}

func TestBounceAffectsOnlyAccountsThatItsSourceIsTrustedFor(t *testing.T) {
	bounce := email.Report{ProviderIDs: []string{sesID}, Address: "ann@example.org",
		Failure: &message.Failure{Code: message.ReasonBounce}}

	for trusted, want := range map[string]int{"acme": 1, "eve": 0} {
		store := &storeWithDelayedProviderID{}
		h := newUnconfiguredHandler(Config{Store: store, Tracker: store, Channels: noCallbackURL{}})
		isTrustedFor := func(account string) bool { return account == trusted }

		err := h.applyEmailReports(t.Context(), reportSourceIMAP, []email.Report{bounce}, isTrustedFor, 0)[0]
		if errors.Is(err, email.ErrUntrustedMailbox) != (want == 0) || len(store.reports) != want ||
			len(store.suppressions) != want {
			t.Errorf("trusted for %s: got reports %v and suppressions %v, error %v; want %d of each",
				trusted, store.reports, store.suppressions, err, want)
		}
	}
}

func TestMailboxReportAboutUnknownEmailIsNotFound(t *testing.T) {
	for address, want := range map[string]error{"ann@example.org": nil, "ben@example.org": message.ErrNotFound} {
		store := &storeWithDelayedProviderID{}
		h := newUnconfiguredHandler(Config{Store: store, Tracker: store, Channels: noCallbackURL{}})
		bounce := email.Report{ProviderIDs: []string{sesID}, Address: address,
			Failure: &message.Failure{Code: message.ReasonBounce}}

		if err := h.applyMailboxReport(t.Context(), bounce, func(string) bool { return true }); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", address, err, want)
		}
	}
}
