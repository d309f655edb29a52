package delivery

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/config"
	"forebay/sink"
	"forebay/wal/message"
)

// namedLater has one mail, whose provider's name it knows from some time on. It notes what it hears.
type namedLater struct {
	wholeStore
	from       time.Time
	reports    []message.Report
	suppressed []message.Suppression
}

func (s *namedLater) FindByProviderID(context.Context, message.Channel, ...string) ([]message.Record, error) {
	if time.Now().Before(s.from) {
		return nil, nil
	}
	mail := message.Message{Account: "acme", Channel: message.ChannelEmail, To: "ann@example.org"}
	return []message.Record{{Message: mail}}, nil
}

func (s *namedLater) ApplyReports(_ context.Context, list []message.Report) error {
	s.reports = append(s.reports, list...)
	return nil
}

func (s *namedLater) UpdateSuppressions(_ context.Context, list []message.Suppression, _ int) error {
	s.suppressed = append(s.suppressed, list...)
	return nil
}

type wholeStore interface {
	sink.Store
	sink.Queue
}

const bounceByName = `Content-Type: multipart/report; report-type=delivery-status; boundary=b

--b
Content-Type: message/delivery-status

Final-Recipient: rfc822; ann@example.org
Action: failed
Status: 5.1.1

--b
Content-Type: text/rfc822-headers

Message-ID: <0100018c@provider.example>

--b--
`

// TestABounceThatIsQuickerThanTheOutcome: a provider that knows a dead address says so at once, and
// by its own name for the mail. The store may not have that name yet.
func TestABounceThatIsQuickerThanTheOutcome(t *testing.T) {
	for name, c := range map[string]struct {
		namedIn, takes time.Duration
		heard          int
	}{
		"the outcome is there": {0, 0, 1},
		"it is on its way":     {300 * time.Millisecond, time.Second, 1},
		"somebody else's mail": {time.Hour, time.Second, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			store := &namedLater{from: began.Add(c.namedIn)}
			var settings config.Config
			settings.Channels.Bounces.Secret = "hush"
			cfg := Config{Store: store, CurrentConfig: func() config.Config { return settings }}
			h := ReportHandler{Service: &Service{cfg: cfg}, Messages: store}
			head := http.Header{"Authorization": {"Bearer hush"}}
			body := strings.ReplaceAll(bounceByName, "\n", "\r\n")
			err := h.ReceiveReport(t.Context(), "email", head, []byte(body))
			took := time.Since(began)
			if err != nil || len(store.reports) != c.heard || len(store.suppressed) != c.heard || took != c.takes {
				t.Errorf("%s: after %v the store has heard %v and %v, error %v; want %d of each after %v",
					name, took, store.reports, store.suppressed, err, c.heard, c.takes)
			}
		})
	}
}
