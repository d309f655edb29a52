package raftstate

import (
	"errors"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/limiter"
	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// The tests that measure memory must not call t.Parallel, because the process has only one heap.

func liveHeapBytes() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.GC() // empties each sync.Pool
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

func allocatedBytes(f func()) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}

// measureGrowth returns by how much the heap and the charges grow while f runs.
func measureGrowth(d *commandDriver, f func()) (heap, charged int64) {
	heap, charged = liveHeapBytes(), d.ledger.TotalBytes()
	f()
	return liveHeapBytes() - heap, d.ledger.TotalBytes() - charged
}

func restoreFromSnapshot(t *testing.T, m *fsm) *fsm {
	restored := newTestFSM(nil)
	if err := restored.Restore(io.NopCloser(strings.NewReader(snapshotJSON(t, m)))); err != nil {
		t.Fatal(err)
	}
	return restored
}

// A command that keeps data outside of a table.Map fails this test. So does a charge that differs
// after a snapshot, which would make nodes disagree about the limits.
func TestEveryCommandIsChargedForTheHeapThatItKeeps(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	const repetitions, heapNoise = 400, 12 << 10
	forEachCommand(t, func(name, kind string, example commandExample) {
		d := newCommandDriver(t)
		d.mustApply(kind, example.build(d, 0)) // fills the caches of the JSON package
		heap, charged := measureGrowth(d, func() {
			for n := 1; n <= repetitions; n++ {
				d.mustApply(kind, example.build(d, n))
			}
		})
		if !example.uncharged && heap > charged+heapNoise {
			t.Errorf("%s: the heap grew by %d bytes, but only %d were charged", name, heap, charged)
		}
		if got, want := restoreFromSnapshot(t, d.fsm).ledger.TotalBytes(), d.ledger.TotalBytes(); got != want {
			t.Errorf("%s: %d bytes are charged after loading a snapshot, want %d", name, got, want)
		}
	})
}

func TestChargeIsCloseAboveMeasuredHeapForWorstShapes(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	shortHeaders := func(count int, value *secret.Text) map[string]*secret.Text {
		headers := map[string]*secret.Text{}
		for i := range count {
			headers[string([]byte{'A' + byte(i%26), 'a' + byte(i/26%26), 'a' + byte(i/676)})] = value
		}
		return headers
	}
	update := func(changes ...endpoint.Update) func(*commandDriver, int) {
		return func(d *commandDriver, n int) {
			for _, c := range changes {
				c.ID = d.createEndpoint(n)
				d.mustApply("change_endpoint", endpoint.Change{Update: &c})
			}
		}
	}
	eventTypes := func(count, length int) *[]string {
		list := make([]string, count)
		for i := range list {
			list[i] = fmt.Sprintf("%0*d", length, i)
		}
		return &list
	}
	for shape, store := range map[string]func(*commandDriver, int){
		"smallest endpoint": update(endpoint.Update{}),
		"one header":        update(endpoint.Update{Headers: shortHeaders(1, new(secret.Text("v")))}),
		"half-empty map":    update(endpoint.Update{Headers: shortHeaders(449, new(secret.Text("vv")))}),
		"most headers":      update(endpoint.Update{Headers: shortHeaders(1024, new(secret.Text("v")))}),
		"deleted headers": update(endpoint.Update{Headers: shortHeaders(500, new(secret.Text("v")))},
			endpoint.Update{Headers: shortHeaders(499, nil)}),
		"worst size class": update(endpoint.Update{
			Headers: shortHeaders(1, new(secret.Text(strings.Repeat("v", 3457)))),
		}),
		"short event types":   update(endpoint.Update{EventTypes: eventTypes(72, 2)}),
		"longest event types": update(endpoint.Update{EventTypes: eventTypes(100, 97)}),
		"account with a key": func(d *commandDriver, n int) {
			key := exampleKey(n)
			key.Account = fmt.Sprint("a", n)
			d.mustApply("update_account", newAccountCommand(key.Account))
			d.mustApply("create_key", key)
		},
		"usage in every part of the window": func(d *commandDriver, n int) {
			for range 70 {
				d.mustApply("lease", d.nextLeaseRequest(fmt.Sprint("a", n)))
			}
		},
	} {
		d := newCommandDriver(t)
		store(d, 0)
		heap, charged := measureGrowth(d, func() {
			for n := 1; n <= 100; n++ {
				store(d, n)
			}
		})
		t.Logf("%s: %d bytes of heap, %d charged", shape, heap/100, charged/100)
		if charged < heap || charged > 3*heap {
			t.Errorf("%s: %d bytes were charged for %d bytes of heap", shape, charged, heap)
		}
	}
}

// Nodes of two releases run side by side during an upgrade. If the releases charged different
// amounts, one node could apply a command that another node rejects.
func TestChargesDoNotChangeBetweenReleases(t *testing.T) {
	d := newCommandDriver(t)
	for n, name := range []string{
		"replace_secret", "change_endpoint/Create", "change_endpoint/Delete", "lease", "delete_account",
	} {
		kind, _, _ := strings.Cut(name, "/")
		d.mustApply(kind, commandExamples[name].build(d, n))
	}
	if got, want := d.ledger.TotalBytes(), int64(9120); got != want {
		t.Errorf("got %d bytes, want %d; a change to released charges needs a new command version", got, want)
	}
}

// fillWithEndpoints creates endpoints until one is rejected, and returns the rejection.
func (d *commandDriver) fillWithEndpoints() error {
	for n := 1_000_000; n < 1_001_000; n++ {
		if err := d.apply("change_endpoint", endpoint.Change{Create: exampleEndpoint(n)}); err != nil {
			return err
		}
	}
	return nil
}

func TestNoCommandOfAnAccountGrowsTheStateBeyondItsLimits(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	t.Parallel()
	const limit, limitWithReserve = 64 << 10, 80 << 10
	forEachCommand(t, func(name, kind string, example commandExample) {
		if example.operatorOnly {
			return
		}
		for _, c := range []struct {
			accountLimit, clusterLimit message.Size
			charged                    func(*commandDriver) int64
		}{
			{limit, 0, func(d *commandDriver) int64 { return d.ledger.AccountBytes(tenant) }},
			{0, limit, func(d *commandDriver) int64 { return d.ledger.TotalBytes() }},
		} {
			d := newCommandDriver(t)
			for n := range 10 { // an operator issues the keys that the examples use
				d.mustApply("create_key", exampleKey(n))
			}
			d.setLimits(c.accountLimit, c.clusterLimit)
			for n := range 800 {
				d.apply(kind, example.build(d, n))
			}
			if got := c.charged(d); got > limitWithReserve {
				t.Errorf("%s, account limit %v: got %d bytes, want at most %d",
					name, c.accountLimit, got, limitWithReserve)
			}
		}
	})
}

func TestDeletionsRevocationsAndLeasesSucceedWhenStateIsFull(t *testing.T) {
	forEachCommand(t, func(name, kind string, example commandExample) {
		d := newCommandDriver(t)
		cmd := example.build(d, 0)
		d.setLimits(1, 1)
		if err := d.apply(kind, cmd); (err != nil) != example.mayBeRejectedWhenFull {
			t.Errorf("%s: got %v, want a rejection: %t", name, err, example.mayBeRejectedWhenFull)
		}
	})
}

func TestEndpointsLeaveTheReserveToNewAccountsAndKeyRotations(t *testing.T) {
	for want, limits := range map[rejection.Kind][2]message.Size{
		rejection.Forbidden: {32 << 10, 0}, rejection.ClusterFull: {0, 32 << 10},
	} {
		d := newCommandDriver(t)
		d.mustApply("create_key", exampleKey(0))
		d.setLimits(limits[0], limits[1])
		if err := d.fillWithEndpoints(); !errors.Is(err, want) {
			t.Fatalf("got %v, want %s", err, want)
		}
		restored := &commandDriver{fsm: restoreFromSnapshot(t, d.fsm), tb: t}
		if err := restored.apply("change_endpoint",
			endpoint.Change{Create: exampleEndpoint(0)}); !errors.Is(err, want) {
			t.Errorf("after loading a snapshot: got %v, want %s", err, want)
		}
		for n := range 4 {
			d.mustApply("update_account", commandExamples["update_account"].build(d, n))
			d.mustApply("replace_secret", commandExamples["replace_secret"].build(d, n))
		}
	}
}

func TestCreatingAndDeletingEndpointsLeavesBoundedHistory(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	t.Parallel()
	d := newCommandDriver(t)
	churn := func(from int) int64 {
		for n := from; n < from+endpoint.MaxIdempotencyKeysPerOwner; n++ {
			d.mustApply("change_endpoint", commandExamples["change_endpoint/Delete"].build(d, n))
		}
		return d.ledger.TotalBytes()
	}
	first, second := churn(0), churn(5000)
	if smallestAutoLimit := (&account.Plan{StateBytes: message.AutoSize}).StateLimit(); second != first ||
		first > smallestAutoLimit {
		t.Errorf("got %d and then %d bytes, want equal sizes below %d", first, second, smallestAutoLimit)
	}
	if got := len(d.Endpoints.DeletedAtByID); got != endpoint.MaxTombstonesPerAccount {
		t.Errorf("got %d tombstones, want %d", got, endpoint.MaxTombstonesPerAccount)
	}
}

// This test counts scans and allocated bytes, which do not depend on the machine.
func TestNoCommandOfAnAccountVisitsOtherAccounts(t *testing.T) {
	measure := func(d *commandDriver, kind string, example commandExample, n int) (allocated, scans uint64) {
		d.onSuspensionChange.Store(new(func() { scans++ })) // makes the dispatcher visit all accounts
		apply, scansBefore := d.prepare(kind, example.build(d, n)), d.ledger.ScanCount()
		allocated = allocatedBytes(func() { apply() })
		return allocated, scans + d.ledger.ScanCount() - scansBefore
	}
	small, large := newCommandDriver(t), newCommandDriver(t)
	for _, add := range neighborData {
		add(small, 1)
		add(large, 5000)
	}
	n := 0
	forEachCommand(t, func(name, kind string, example commandExample) {
		if example.operatorOnly {
			return
		}
		var smallBytes, largeBytes []uint64
		for range 20 {
			n++
			allocated, _ := measure(small, kind, example, n)
			smallBytes = append(smallBytes, allocated)
			allocated, scans := measure(large, kind, example, n)
			largeBytes = append(largeBytes, allocated)
			if scans > 0 {
				t.Fatalf("%s visits the data of all accounts", name)
			}
		}
		// With the race detector, a sync.Pool drops a random quarter of its objects. Replacing them
		// costs more than most commands do, so only the cheapest runs can be compared closely.
		const poolRefillBytes = 16 << 10
		if slices.Min(largeBytes) > 2*slices.Min(smallBytes) ||
			slices.Max(largeBytes) > 2*slices.Max(smallBytes)+poolRefillBytes {
			t.Errorf("%s allocates %d bytes beside a large neighbor, and %d beside a small one",
				name, largeBytes, smallBytes)
		}
	})
	takeSnapshot := func(d *commandDriver) uint64 { return allocatedBytes(func() { d.Snapshot() }) }
	if smallBytes, largeBytes := takeSnapshot(small), takeSnapshot(large); largeBytes > 2*smallBytes {
		t.Errorf("taking a snapshot allocates %d bytes in a large state, and %d in a small one", largeBytes, smallBytes)
	}
}

func TestLeaderDeletesExpiredData(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		propose := func(kind string, cmd any) {
			if result, err := node.propose(t.Context(), kind, cmd); err != nil {
				t.Fatal(result, err)
			}
		}
		propose("update_account", newAccountCommand(tenant))
		bytesOfAccount := node.stateSize().Bytes
		e, longAgo := exampleEndpoint(0), wallClock().AddDate(0, 0, -71)
		propose("change_endpoint", endpoint.Change{Create: e})
		propose("change_endpoint",
			endpoint.Change{Delete: &endpoint.Delete{ID: e.ID, At: longAgo}}.WithIdempotencyKey(tenant, "key", longAgo))
		propose("lease", limiter.Request{Node: 1, Session: 1})
		propose("lease", limiter.Request{
			Node: 1, Session: 1, Seq: 1, Reports: []limiter.AccountLeaseReport{{Account: tenant, SpentTokens: 1}},
		})

		time.Sleep(expiryInterval + time.Second)
		if _, deleted := node.Endpoints.Get(e.ID); deleted || node.Limits.Usage(tenant, limiter.Limits{}).Now == 0 {
			t.Errorf("after one pass: want no tombstone (got one: %t), and the usage that still counts", deleted)
		}
		time.Sleep(expiryInterval)
		if got := node.stateSize().Bytes; got != bytesOfAccount {
			t.Errorf("after two passes: got %d bytes, want only the account's %d", got, bytesOfAccount)
		}
	})
}
