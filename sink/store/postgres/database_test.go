package postgres

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
)

func testFloodLeavesConnectionsForDelivery(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	for _, c := range []struct{ poolSize, kinds, wantInUse int }{{8, 1, 2}, {8, 8, 4}, {3, 8, 2}, {2, 8, 1}} {
		settings := f.Settings()
		settings.MaxPoolSize = c.poolSize
		mustSucceed(t, f.Configure(settings))
		var flood sync.WaitGroup
		end := make(chan struct{})
		for i := range 8 {
			flood.Go(func() {
				_ = f.runTx(t.Context(), fmt.Sprint(i%c.kinds), func(context.Context, *pgx.Conn) error {
					<-end
					return nil
				})
			})
		}
		time.Sleep(100 * time.Millisecond)
		if got := int(f.PoolStats().InUse); got != c.wantInUse {
			t.Errorf("%+v: the flood has %d connections", c, got)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		_, insertErr := f.Insert(ctx, f.gen.webhookRecords(1))
		_, scanErr := f.ScanSubqueues(sink.WithReservedConnections(ctx), sink.Subqueue{}, 1)
		if insertErr != nil || scanErr != nil {
			t.Errorf("%+v: insert: %v; scan: %v", c, insertErr, scanErr)
		}
		cancel()
		close(end)
		flood.Wait()
	}
}
