package embedded

import (
	"bytes"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/klauspost/compress/s2"

	"forebay/appliance/test/testenv/golden"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/compat"
	"forebay/wal/message"
)

func TestGoldenFormat(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		golden.Check(t, compat.V1, func(g *golden.File) {
			g.Bytes("checksum", addChecksum([]byte("key"), []byte("data")))
			cp := Checkpoint{
				Position: 1, Seq: 2, ID: message.ID{3}, RetentionCutoff: 4, DeletedBytes: 5,
			}
			g.Bytes("checkpoint", cp.encode())
			g.Value("bits of a time bucket", timeBucketBits)
			for s := message.Accepted; s.Valid(); s++ {
				g.Value("status index has "+s.String(), isIndexedStatus(s))
			}
		})
		golden.Check(t, compat.V3, func(g *golden.File) {
			router := sinktest.Router{DestinationOf: func(*message.Message) string { return "endpoint" }}
			for _, write := range []func(*fixture){writeDeferredAndOptIn, writeMessages, writeSMSAndStop} {
				f := newFixture(t, func(c *Config) {
					c.Hooks.Router = router
					c.Format = compat.NewTracker(compat.Range{Oldest: compat.V4, Newest: compat.V4})
				})
				write(f)
				f.updateBadgerDirectly(func(txn *badger.Txn) error { return describeEntries(g, txn) })
			}
		})
		golden.Check(t, compat.V5, func(g *golden.File) {
			f := newFixture(t, func(c *Config) { c.ClusterID = func() string { return "cluster" } })
			writeStopPositions(f)
			f.updateBadgerDirectly(func(txn *badger.Txn) error { return describeEntries(g, txn) })
		})
	})
}

func writeStopPositions(f *fixture) {
	optIn := &sink.OptIn{Key: "key", KeyTTL: time.Hour, ReceivedAt: time.Unix(1, 0)}
	err := errors.Join(f.AdvanceLists(f.t.Context(), 0, 7, []sink.ListStep{{OptIn: optIn}}),
		f.AdvanceMessages(f.t.Context(), sink.StopPositions{}, 5))
	if err != nil {
		f.t.Fatal(err)
	}
}

func writeDeferredAndOptIn(f *fixture) {
	f.schedule("account", 1, time.Hour)
	deliveries := f.schedule("account", 2, 0)
	f.deferDelivery(deliveries[0], false, time.Minute)
	f.deferDelivery(deliveries[1], true, time.Minute)
	if err := f.LiftStop(f.t.Context(), sink.OptIn{Key: "key", KeyTTL: time.Hour}); err != nil {
		f.t.Fatal(err)
	}
}

// writeMessages writes every kind of key that the other two functions do not.
func writeMessages(f *fixture) {
	ctx, now := f.t.Context(), time.Now()
	insert := func(m message.Message) message.Record {
		r := f.newRecord(m)
		r.Channel, r.Destination = m.Channel, "destination"
		return f.insert(r)[0]
	}
	ready := insert(message.Message{
		Channel: message.ChannelEmail, To: "Ann@example.org", ClientRef: "ref", TTL: 9 * time.Hour,
		IdempotencyKey: "key", Fingerprint: message.Fingerprint{1},
	})
	insert(message.Message{
		Channel: message.ChannelWebhook, To: "url", SendAt: now.Add(time.Hour), ResendOf: ready.ID,
	})
	insert(message.Message{
		Channel: message.ChannelWebhook, Type: "type", Body: "event", EndpointIDs: []string{"ep_1"},
	})
	sent := insert(message.Message{
		Channel: message.ChannelWhatsApp, To: "+491", ContentExpiresAt: now.Add(time.Hour),
	})
	err := errors.Join(
		f.RecordChanges(ctx, []sink.DeliveryChange{{
			Delivery: &sink.Delivery{Record: sent},
			State:    message.State{Status: message.Sent, SentAt: now, ProviderID: "known"},
		}}),
		f.ApplyReports(ctx, []message.Report{
			{Channel: message.ChannelWhatsApp, ProviderID: "early", Status: message.Read, At: now},
		}),
		f.UpdateSuppressions(ctx, []message.Suppression{
			{Account: "account", Address: "bob@example.org", Reason: "bounce", CreatedAt: now},
		}, 0),
		f.PauseDelivery(ctx),
		f.ReleaseQueues(ctx),
	)
	if err != nil {
		f.t.Fatal(err)
	}
}

func writeSMSAndStop(f *fixture) {
	r := f.newRecord(message.Message{To: "+491"})
	r.Channel, r.Status, r.CurrentProvider = message.ChannelHTTP, message.Sent, "sms"
	f.insert(r)
	stop := message.Suppression{Account: "account", Address: "+491", Scope: message.ScopeSMS,
		Provider: "sms", Reason: message.ReasonUnsubscribe, CreatedAt: time.Now()}
	if err := f.UpdateSuppressions(f.t.Context(), []message.Suppression{stop}, 0); err != nil {
		f.t.Fatal(err)
	}
}

// describeEntries records every key and value. Blocks are recorded uncompressed, because the
// compressor's output may change.
func describeEntries(g *golden.File, txn *badger.Txn) error {
	it := txn.NewIterator(badger.IteratorOptions{})
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		key := it.Item().Key()
		data, err := it.Item().ValueCopy(nil)
		if err == nil && len(data) > 0 {
			data, err = verifyChecksum(key, data)
		}
		if isBlock := bytes.ContainsAny(key[:1], "mafrFR"); isBlock && err == nil {
			data, err = s2.Decode(nil, data)
		}
		if err != nil {
			return err
		}
		g.Bytes("entry", key, data)
	}
	return nil
}
