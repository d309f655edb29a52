package postgres

import (
	"testing"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/heaptest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/store/sinktest"
)

// Maintenance needs no operations here, because it runs within the server.
func TestReadsHoldBoundedMemory(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	heaptest.Run(t, func(t *testing.T, meter heaptest.Meter) {
		sim.Run(t, func(t *testing.T) {
			pg := pgtest.StartPostgres(t, pgtest.WithSetting("autovacuum", "off"))
			open := func(hooks sink.StoreHooks) (sinktest.QueueStore, []sinktest.StoreOperation) {
				return newStore(t, pg.URL(), &logBuffer{}, func(c *Config) {
					c.Node, c.Hooks, c.Format = 7, hooks, sinktest.NewestFormat()
				}), nil
			}
			sinktest.RunMemorySuite(t, meter, open)
		})
	})
}
