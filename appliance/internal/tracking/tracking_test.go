package tracking

import (
	"context"
	"errors"
	"testing"
	"time"

	"forebay/httpapi/admin"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// oneMessageWAL holds a message, unless that is nil.
type oneMessageWAL struct {
	WAL
	record *message.Record
}

func (w oneMessageWAL) LookupMessage(id message.ID) (message.Entry, error) {
	if w.record == nil {
		return message.Entry{}, sink.ErrNotFound
	}
	return message.Entry{ID: id, Payload: w.record.Message.AppendEncoded(nil),
		EncodedState: w.record.State.AppendEncoded(nil)}, nil
}

// oneMessageStore holds a message that has no delivery, unless that message is nil.
type oneMessageStore struct {
	Store
	record *message.Record
}

func (oneMessageStore) Health() sink.Health { return sink.Health{Up: true} }

func (oneMessageStore) FindQueueOwner(context.Context, message.ID) (uint16, error) {
	return 0, sink.ErrNotFound
}

func (s oneMessageStore) Get(_ context.Context, account string, _ message.ID) (message.Record, error) {
	if s.record == nil || (account != "" && account != s.record.Account) {
		return message.Record{}, sink.ErrNotFound
	}
	return *s.record, nil
}

func (s oneMessageStore) GetEnvelope(ctx context.Context, account string, id message.ID) (message.Record, error) {
	return s.Get(ctx, account, id)
}

// onePeer is a cluster with one other node.
type onePeer struct{ node *admin.NodeRPC }

func (p onePeer) Members() []roster.Member {
	return []roster.Member{{Node: p.node.LocalID, Reachable: true}}
}

func (p onePeer) Call(ctx context.Context, _ uint16, request []byte) ([]byte, error) {
	return p.node.HandleCall(ctx, request)
}

func TestAccountCanNeitherReadNorCancelMessageOfAnother(t *testing.T) {
	r := &message.Record{ID: message.RandomID(time.Now(), 2, message.Normal),
		Message: message.Message{Account: "ann", Channel: message.ChannelEmail, To: "bob@example.org"},
		State:   message.State{Status: message.Canceled}}

	inWAL := New(Config{Node: 2, WAL: oneMessageWAL{record: r}, Store: oneMessageStore{}})
	inStore := New(Config{Node: 2, WAL: oneMessageWAL{}, Store: oneMessageStore{record: r}})
	peer := onePeer{node: &admin.NodeRPC{LocalID: 2, Operations: inWAL.Operations(nil)}}
	onPeer := New(Config{Node: 1, WAL: oneMessageWAL{}, Store: oneMessageStore{}, Router: sinktest.Router{},
		Nodes: &admin.NodeRPC{LocalID: 1, Peers: peer, Operations: peer.node.Operations}})

	for place, tracker := range map[string]*Tracker{"WAL": inWAL, "store": inStore, "other node's WAL": onPeer} {
		if got, err := tracker.Get(t.Context(), "ann", r.ID); err != nil || got.To != r.To {
			t.Fatalf("in the %s: the owner gets the recipient %q and %v", place, got.To, err)
		}

		for name, call := range map[string]func(context.Context, string, message.ID) (message.Record, error){
			"Get": tracker.Get, "GetWithContent": tracker.GetWithContent, "Cancel": tracker.Cancel,
			"CancelStored": tracker.CancelStored,
		} {
			if got, err := call(t.Context(), "eve", r.ID); !errors.Is(err, message.ErrNotFound) || got.To != "" {
				t.Fatalf("in the %s: %s returns the recipient %q and %v, want ErrNotFound", place, name, got.To, err)
			}
		}
	}
}

// laggingLists lack a START, and cannot get it.
type laggingLists struct{ Stops }

func (laggingLists) AwaitLifts(context.Context) error { return message.ErrUnavailable }

// reportStore collects reports.
type reportStore struct {
	Store
	reports []message.Report
}

func (s *reportStore) ApplyReports(_ context.Context, reports []message.Report) error {
	s.reports = append(s.reports, reports...)
	return nil
}

func TestOnlyAReportThatQueuesAMessageAgainWaitsForTheLists(t *testing.T) {
	store := &reportStore{}
	tracker := New(Config{Store: store, Stops: laggingLists{}})

	err := tracker.ApplyReports(t.Context(), []message.Report{{Status: message.Queued}})
	if !errors.Is(err, message.ErrUnavailable) || len(store.reports) > 0 {
		t.Errorf("a temporary failure: got %v and stored %v, want ErrUnavailable and nothing", err, store.reports)
	}

	err = tracker.ApplyReports(t.Context(), []message.Report{{Status: message.Delivered}})
	if err != nil || len(store.reports) != 1 {
		t.Errorf("a delivery: got %v and stored %v, want the report stored", err, store.reports)
	}
}
