package drain_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/drain"
	"forebay/wal/message"
)

func TestWatermarkStaysBelowOvertakenBatch(t *testing.T) {
	for inOrder, wantStored := range map[bool]int{false: 1, true: 0} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t)
			var inserts atomic.Int32
			f.store.BeforeInsert = func(context.Context) error {
				if inserts.Add(1) == 1 {
					time.Sleep(3 * time.Second)
				}
				return nil
			}
			var watermark atomic.Pointer[sink.DrainWatermark]
			defer f.start(drain.Config{
				OnWatermark: func(w sink.DrainWatermark) { watermark.Store(&w) },
				Forwarder:   fakePeers{mayForward: inOrder},
			}).stop()
			want := sink.MaxDrainWatermark()
			want[message.Normal] = f.appendMessageCopies(archiveMessage, 1)[0]
			time.Sleep(time.Second)
			f.appendMessageCopies(archiveMessage, 1)
			time.Sleep(time.Second)
			if got := *watermark.Load(); got != want || f.store.count() != wantStored {
				t.Errorf("inOrder=%t: %d stored, watermark %v", inOrder, f.store.count(), got)
			}
			time.Sleep(2 * time.Second)
			if got := *watermark.Load(); got != sink.MaxDrainWatermark() || f.store.count() != 2 {
				t.Errorf("inOrder=%t: then %d stored, watermark %v", inOrder, f.store.count(), got)
			}
		})
	}
}

func TestWatermarkStaysBelowMessagesOfPreviousProcess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		ids := f.appendMessageCopies(archiveMessage, 20)
		passedCount := 0
		cfg := drain.Config{Workers: 1, OnWatermark: func(w sink.DrainWatermark) {
			for ; passedCount < len(ids) && w.IsAbove(ids[passedCount]); passedCount++ {
				if f.store.status(ids[passedCount]) == 0 {
					t.Errorf("the watermark passed message %d before it was stored", passedCount)
				}
			}
		}}
		cfg.BatchSize, cfg.BacklogAtStartup[message.Normal] = 1, len(ids)
		p := f.start(cfg)
		time.Sleep(time.Second)
		if err := p.stop(); err != nil || passedCount != len(ids) {
			t.Errorf("the watermark passed %d messages, error %v", passedCount, err)
		}
	})
}
