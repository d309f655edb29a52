package reports

import (
	"context"
	"errors"
	"maps"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/httpapi"
	"forebay/raftstate"
	"forebay/sink"
	"forebay/sink/channel/email"
	"forebay/wal/message"
)

const roundTrip = 10 * time.Millisecond

// distantStore has every message, and counts the transactions and items of each kind of write. As a
// Tracker, it cannot look up messages.
type distantStore struct {
	storeWithDelayedProviderID
	mu     sync.Mutex
	writes writeCounts
}

type writeCounts map[string][2]int

func (s *distantStore) write(kind string, items int) error {
	time.Sleep(roundTrip)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.writes[kind] = [2]int{s.writes[kind][0] + 1, s.writes[kind][1] + items}
	return nil
}

func (s *distantStore) ApplyReports(_ context.Context, batch []message.Report) error {
	return s.write("reports", len(batch))
}

func (s *distantStore) UpdateSuppressions(_ context.Context, batch []message.Suppression, _ int) error {
	return s.write("suppressions", len(batch))
}

func (s *distantStore) AddUniqueCallbacks(_ context.Context, batch []sink.UniqueCallback) error {
	return s.write("callbacks", len(batch))
}

func (*distantStore) GetEnvelope(_ context.Context, _ string, id message.ID) (message.Record, error) {
	time.Sleep(roundTrip)
	return message.Record{ID: id, State: message.State{Status: message.Queued},
		Message: message.Message{Account: "acme", Channel: message.ChannelEmail, To: "ann@example.org"}}, nil
}

type withCallbackURL struct{ Channels }

func (withCallbackURL) NewCallbackWith(*message.Record, httpapi.StatusUpdate) *message.Record {
	return &message.Record{}
}

func newDistantHandler() (*Handler, *distantStore) {
	store := &distantStore{writes: writeCounts{}}
	return newUnconfiguredHandler(Config{Store: store, Tracker: store, Channels: withCallbackURL{},
		Cluster: &raftstate.Node{}}), store
}

func applyBounces(ctx context.Context, h *Handler, count int) error {
	reports := make([]email.Report, count)
	for i := range reports {
		reports[i] = email.Report{ID: message.ID{1, byte(i)}, Address: "ann@example.org", IsFirsthand: true,
			Failure: &message.Failure{Code: message.ReasonBounce}}
	}
	return errors.Join(h.applyEmailReports(ctx, reportSourceSendGrid, reports, isTrustedForAll, 0)...)
}

func TestConcurrentRequestsShareTransactions(t *testing.T) {
	for name, c := range map[string]struct {
		request func(context.Context, *Handler) error
		kinds   []string
	}{
		"HTTP": {func(ctx context.Context, h *Handler) error {
			_, err := h.applyHTTPReport(ctx, "sms", message.Report{})
			return err
		}, []string{"reports"}},
		"WhatsApp": {func(ctx context.Context, h *Handler) error {
			app := &whatsAppApp{providersByNumber: map[string][]string{"1": {"whatsapp"}}}
			return h.applyWhatsAppReports(ctx, app, []message.Report{{PhoneNumberID: "1"}})
		}, []string{"reports"}},
		"bounce": {func(ctx context.Context, h *Handler) error { return applyBounces(ctx, h, 1) },
			[]string{"reports", "suppressions", "callbacks"}},
	} {
		synctest.Test(t, func(t *testing.T) {
			h, store := newDistantHandler()
			var requests sync.WaitGroup
			for range 100 {
				requests.Go(func() {
					if err := c.request(t.Context(), h); err != nil {
						t.Errorf("%s: %v", name, err)
					}
				})
			}
			requests.Wait()
			for step, kind := range c.kinds { // at each step, the first request may get its own batch
				if got := store.writes[kind]; got[0] > 2+step || got[1] != 100 {
					t.Errorf("%s: got %d %s in %d transactions, want 100 in at most %d",
						name, got[1], kind, got[0], 2+step)
				}
			}
		})
	}
}

func TestBouncesOfOneRequestShareRoundTrips(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, store := newDistantHandler()
		start := time.Now()
		err := applyBounces(t.Context(), h, 100)
		want := writeCounts{"reports": {1, 100}, "suppressions": {1, 100}, "callbacks": {1, 100}}
		if err != nil || time.Since(start) != 4*roundTrip || !maps.Equal(store.writes, want) {
			t.Errorf("got %v after %v, error %v; want %v after %v",
				store.writes, time.Since(start), err, want, 4*roundTrip)
		}
	})
}
