//go:build bench

package raftstate

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"testing"
	"text/tabwriter"
	"time"

	"forebay/raftstate/account"
	"forebay/wal/message"
)

// BenchmarkCostBesideNeighbor measures every Raft command that an account can cause, along with
// authentication and snapshots. It reports how much longer each takes when other accounts have
// 1,000,000 items than when they have one. The benchmark needs about 2 GiB of memory.
func BenchmarkCostBesideNeighbor(b *testing.B) {
	// An operation prepares its nth run, and returns the part to measure.
	type operation func(d *commandDriver, n int) (run func() error)
	operations := map[string]operation{
		"take a snapshot": func(d *commandDriver, _ int) func() error {
			return func() error { _, err := d.Snapshot(); return err }
		},
		"authenticate": func(d *commandDriver, _ int) func() error {
			id, hash, apiKey := account.GenerateKey(account.Key{})
			d.mustApply("create_key", account.Key{ID: id, Account: tenant, Secrets: []account.HashedSecret{{Hash: hash}}})
			return func() error { _, err := d.authenticate(apiKey, message.AccountName{}); return err }
		},
	}
	forEachCommand(b, func(name, kind string, example commandExample) {
		if !example.operatorOnly {
			operations[name] = func(d *commandDriver, n int) func() error { return d.prepare(kind, example.build(d, n)) }
		}
	})
	results := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	defer results.Flush()
	fmt.Fprintln(results, "\noperation\tneighbors' data\tmedian beside 1,000,000 items and beside 1\ttarget")
	worstRatio := 0.0
	for _, data := range slices.Sorted(maps.Keys(neighborData)) {
		drivers := [2]*commandDriver{newCommandDriver(b), newCommandDriver(b)}
		neighborData[data](drivers[0], 1)
		neighborData[data](drivers[1], 1_000_000)
		for i, name := range slices.Sorted(maps.Keys(operations)) {
			const runs = 51
			var durations [2][]time.Duration
			// Alternate between the two states, so that load on the machine affects both alike.
			for n := range 2 * runs {
				run, start := operations[name](drivers[n%2], i*runs+n/2), time.Now()
				if err := run(); err != nil {
					b.Fatalf("%s: %v", name, err)
				}
				durations[n%2] = append(durations[n%2], time.Since(start))
			}
			slices.Sort(durations[0])
			slices.Sort(durations[1])
			small, large := durations[0][runs/2], durations[1][runs/2]
			ratio := large.Seconds() / small.Seconds()
			worstRatio = max(worstRatio, ratio)
			fmt.Fprintf(results, "%s\t%s\t%.2f × (%v, %v)\t≤ 2\n", name, data, ratio, large, small)
		}
	}
	b.ReportMetric(worstRatio, "worst-ratio")
}
