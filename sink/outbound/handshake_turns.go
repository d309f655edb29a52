package outbound

import (
	"context"
	"runtime"
	"time"

	"forebay/raftstate/fairshare"
)

const (
	// crypto/tls parses certificates before anything can look at them, which takes up to 80 times
	// their size for a moment. Only maxLargeHandshakes of a pool's handshakes may therefore compute
	// at once after they have received largeHandshakeBytes.
	largeHandshakeBytes = 8 << 10
	maxLargeHandshakes  = 2

	// A turn takes unitsPerTurn of its pool. Afterward, its account keeps one unit for
	// each turnTimeUnit that the turn has lasted, until turnHistory has passed. Those units never
	// add up to a turn, but they put the account behind waiting accounts that have used less time.
	unitsPerTurn = 1 << 32
	turnTimeUnit = 10 * time.Millisecond
	turnHistory  = 30 * time.Second
)

// handshakeTurns limits the handshakes that compute at the same time, so that the rest wait by
// account and not in Go's run queue. The server decides what a handshake costs, whatever its size:
// twenty small certificates can take 200 ms to verify. No handshake holds its turn while it waits
// for the server or for another turn. The zero value is ready to use.
type handshakeTurns struct{ small, large fairshare.Pool }

// acquire waits for a turn for a handshake that has received so many bytes.
func (t *handshakeTurns) acquire(
	ctx context.Context, account string, received int,
) (release func(), _ error) {
	// One account gets half of the turns, and so can use every CPU for a cold start.
	pool, turns := &t.small, 2*int64(runtime.GOMAXPROCS(0))
	if received > largeHandshakeBytes {
		pool, turns = &t.large, maxLargeHandshakes
	}
	pool.SetSize(turns*unitsPerTurn + unitsPerTurn/2)
	if err := pool.Acquire(ctx, account, unitsPerTurn); err != nil {
		return nil, err
	}
	start := time.Now()
	return func() {
		kept := int64(time.Since(start) / turnTimeUnit)
		pool.Release(account, unitsPerTurn-kept)
		if kept > 0 {
			time.AfterFunc(turnHistory, func() { pool.Release(account, kept) })
		}
	}, nil
}
