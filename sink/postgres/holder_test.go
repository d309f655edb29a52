package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"forebay/sink"
	"forebay/sink/sinktest"
)

// process is one start of an appliance, with a data directory and a group of its own.
type process struct {
	*world
	stop func() // without saying goodbye, as a crash
}

func startOf(t *testing.T, pg *sinktest.Postgres, url, group string) process {
	w := downWorld(t, pg, url, func(c *Config) {
		c.Node, c.DataDirID, c.WaitForClusterID = 1, "home of "+group, func(context.Context) string { return group }
	})
	return w.begin(t)
}

// begin runs a store until the process is stopped.
func (w *world) begin(t *testing.T) process {
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- w.Run(ctx) }()
	stop := func() {
		cancel()
		if ctx.Err() != nil {
			err := <-ended
			ended <- err
			if err != nil {
				t.Errorf("run: %v", err)
			}
			w.Close()
		}
	}
	t.Cleanup(stop)
	return process{w, stop}
}

func (p process) isUp(t *testing.T) {
	t.Helper()
	eventually(t, "it has the database", func() error {
		if h := p.Health(); !h.Up {
			return errors.New(h.Detail)
		}
		return nil
	})
}

func (p process) isRefused(t *testing.T) {
	t.Helper()
	eventually(t, "it is refused", func() error {
		if h := p.Health(); h.Up || !strings.Contains(h.Detail, "belongs to another appliance") || !strings.Contains(h.Detail, "`forebay database adopt`") {
			return fmt.Errorf("%+v", h)
		}
		return nil
	})
	if _, err := p.Insert(t.Context(), p.n.records(1)); !errors.As(err, new(*sink.UnavailableError)) {
		t.Errorf("insert into another's database: error %v", err)
	}
}

// testHolder: a database belongs to one group of appliances. Another one, whatever its number, changes
// nothing there until it is told to, or the last appliance of the group has stopped in good order before
// the other one started.
func testHolder(t *testing.T, pg *sinktest.Postgres) {
	url := pg.NewDatabase()
	a := startOf(t, pg, url, "a")
	a.isUp(t)
	a.insert(t, a.n.letters(5)...)
	queue := a.Ownership().Queues[0]
	stranger := startOf(t, pg, url, "b")
	stranger.isRefused(t)
	a.stop()
	if n := a.number(t, "SELECT count(*) FROM queues WHERE queue = $1 AND owner = $2 AND timeout_ms > 0", int32(queue), a.queueOwner.processID); n != 1 || len(stranger.Ownership().Queues) > 0 {
		t.Errorf("the stranger has queues %v; of its owner's queue there are %d", stranger.Ownership().Queues, n)
	}
	startOf(t, pg, url, "c").isRefused(t) // after a crash of its holder, too

	a = startOf(t, pg, url, "a")
	a.isUp(t)
	if got := a.Ownership().Queues; len(got) != 1 || got[0] != queue || len(a.ready(t)) != 5 {
		t.Errorf("the next start has queues %v with %d deliveries, want %d with 5", got, len(a.ready(t)), queue)
	}
	early, conn := downWorld(t, pg, url, nil), connect(t, url)
	early.clusterID = "e"
	look := func() {
		t.Helper()
		if err := early.claimOwnership(t.Context(), conn); !errors.Is(err, errOwnedByOtherCluster) {
			t.Errorf("another appliance's database: error %v", err)
		}
	}
	look()
	if err := a.ReleaseQueues(t.Context()); err != nil {
		t.Fatal(err)
	}
	a.stop()
	look() // as at each restart of the holder
	successor := startOf(t, pg, url, "d")
	successor.isUp(t)

	a = startOf(t, pg, url, "a")
	a.isRefused(t)
	if err := a.Adopt(t.Context()); err != nil {
		t.Errorf("take: %v", err)
	}
	a.insert(t, a.n.records(1)...)
	successor.isRefused(t)
}
