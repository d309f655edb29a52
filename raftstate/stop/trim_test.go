package stop

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

func importOf(account string, n, entries int) Stop {
	addresses := make([]string, entries)
	for i := range addresses {
		addresses[i] = fmt.Sprintf("person-%d-%d@example.org", n, i)
	}
	return optOut(account, n, addresses...)
}

func (d *driver) countByAccount() map[string]int {
	counts := map[string]int{}
	for _, s := range d.all() {
		counts[s.Account]++
	}
	return counts
}

func TestStopExpiresOnlyWhenFinishedAndOldByClusterTime(t *testing.T) {
	d := newDriver()
	first, unfinished := d.add(optOut("a", 1, number)), d.add(optOut("b", 2, number))
	d.finished = first

	d.now = d.now.AddDate(10, 0, 0) // one node's clock is wrong
	d.apply()
	d.now = epoch
	d.apply()
	if d.sleep(retention - time.Millisecond); d.HasExpired(d.now, first) || len(d.all()) != 2 {
		t.Fatalf("a stop has expired early: %s", encode(t, d.Journal))
	}

	if d.sleep(time.Millisecond); !d.HasExpired(d.now, first) {
		t.Error("nothing has expired after 72 hours")
	}
	d.apply()
	if len(d.all()) != 1 || d.HasExpired(d.now, first) || !d.HasExpired(d.now, unfinished) {
		t.Errorf("want only the unfinished stop, got %s", encode(t, d.Journal))
	}
	if got, want := d.GapsAfter(first-1), []Gap{{"a", first, second(1)}}; !slices.Equal(got, want) {
		t.Errorf("got gaps %v, want %v", got, want)
	}
	if got := d.GapsAfter(first); got != nil {
		t.Errorf("got gaps %v for a store that has the stop", got)
	}
}

func TestLargestAccountLosesItsOldestCancellationsFirst(t *testing.T) {
	d := newDriver(cancel("small", idAt(0, 1)), optOut("a", 0, number))
	const count = 20_000
	for n := 1; n <= count; n++ {
		d.finished = d.add(cancel("a", idAt(n, 1)))
	}

	stops := d.all()
	oldestKept := idAt(count-(len(stops)-2)+1, 1)
	if len(stops) > count/2 || stops[0].Account != "small" || stops[1].Entries == nil || stops[2].IDs[0] != oldestKept {
		t.Errorf("got %d stops that begin with %s", len(stops), encode(t, stops[:3]))
	}
	if gaps := d.GapsAfter(0); len(gaps) != 1 || gaps[0].Account != "a" {
		t.Errorf("got gaps %v, want one of account a", gaps)
	}
}

func TestFloodsNeitherPushOutNorRefuseOtherAccountsStops(t *testing.T) {
	const rounds, roundsPerFinish = 3000, 500
	for _, c := range []struct {
		floods                 int
		takeTurns, isStoreDown bool
	}{
		{1, true, false}, {1, true, true},
		{100, true, false}, {100, true, true}, {100, false, false}, {100, false, true},
	} {
		d := newDriver()
		d.commit.MaxBytes = 8 << 20
		refusals := 0
		for round := range rounds {
			flood := round * c.floods / rounds
			if c.takeTurns {
				flood = round % c.floods
			}
			account := fmt.Sprint("flood", flood)
			for _, s := range []Stop{importOf(account, round, 20), cancel(account, idAt(round, 1))} {
				if d.add(s) == 0 {
					refusals++
				}
			}

			if round%10 == 0 && d.add(optOut(fmt.Sprint("quiet", round/10%50), round, number)) == 0 {
				t.Fatalf("%+v: a quiet account was refused in round %d", c, round)
			}
			if round%roundsPerFinish == 0 && !c.isStoreDown {
				d.finished = d.Last()
			}
			if d.shares.bytes > d.maxStopBytes() {
				t.Fatalf("%+v: the journal has %d bytes in round %d", c, d.shares.bytes, round)
			}
		}

		counts := d.countByAccount()
		for quiet := range 50 {
			if got := counts[fmt.Sprint("quiet", quiet)]; got != rounds/10/50 {
				t.Fatalf("%+v: a quiet account has %d stops left", c, got)
			}
		}
		if refusals == 0 || (c.isStoreDown && len(d.GapsAfter(0)) > 0) {
			t.Errorf("%+v: got %d refusals and the gaps %v", c, refusals, d.GapsAfter(0))
		}
		if d.add(erasing(cutoff("flood0", "", 1))) == 0 || d.add(Stop{Forget: &Forget{Address: number}}) == 0 {
			t.Errorf("%+v: an erasure was refused", c)
		}
		if d.finished = d.Last(); d.add(importOf("flood0", 0, MaxEntries)) == 0 {
			t.Errorf("%+v: an account is still refused after the store has caught up", c)
		}
	}
}

func TestFloodOfErasuresLeavesRoomForOptOuts(t *testing.T) {
	d := newDriver()
	for n := 0; d.add(erasing(cancel("", idAt(n, 1)))) != 0; n++ {
	}
	if d.shares.bytes < d.maxStopBytes()*3/4 || d.add(open("", "p", 1)) == 0 {
		t.Errorf("erasures took %d of %d bytes, or STOP was refused", d.shares.bytes, d.maxStopBytes())
	}
}

func TestLowerLimitTakesEffectInSteps(t *testing.T) {
	d := newDriver()
	d.commit.MaxBytes = 2 * minJournalBytes
	d.fill(mixedStop)

	d.commit.MaxBytes = minJournalBytes
	commands := 1
	for d.apply(); d.HasExpired(d.now, d.finished); d.apply() {
		commands++
	}
	if commands != minJournalBytes/trimStepBytes || d.shares.bytes > d.maxStopBytes() {
		t.Errorf("got %d bytes after %d commands", d.shares.bytes, commands)
	}
}

func TestOldestGapsAreMergedButNotForgotten(t *testing.T) {
	d := newDriver()
	var positions []uint64
	for n := range 1000 {
		d.finished = d.add(optOut(fmt.Sprint(n), n, number))
		positions = append(positions, d.finished)
		d.sleep(retention)
	}
	d.apply()

	gaps := d.GapsAfter(0)
	merged := 1000 - (len(gaps) - 1)
	if len(gaps) != int(d.maxGapBytes()/gapBytes) || gaps[0] != (Gap{"", positions[merged-1], second(merged - 1)}) {
		t.Errorf("got %d gaps that begin with %v", len(gaps), gaps[0])
	}
	if got := d.GapsAfter(positions[998]); len(got) != 1 || got[0].Account != "999" {
		t.Errorf("got %v, want only the last account", got)
	}
}

func liveHeapBytes() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.GC() // empties each sync.Pool
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// No test of this package may call t.Parallel, because the process has only one heap.
func TestHeapStaysWithinTheLimit(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	const limit = minJournalBytes
	senderOf := func(n int) Sender { return Sender{Provider: "provider", PhoneNumber: fmt.Sprint("+1303", 1_000_000+n)} }
	for shape, stopFor := range map[string]func(n int) Stop{
		"ID":       func(n int) Stop { return cancel("acme", idAt(n, 1)) },
		"same ID":  func(int) Stop { return cancel("acme", idAt(1, 1)) },
		"copies":   func(n int) Stop { return cancelWithCopies("acme", sms("a", idAt(n, 1), withKey(fmt.Sprint(n)))) },
		"accounts": func(n int) Stop { return cancelWithCopies(fmt.Sprintf("%064d", n), sms("acme", idAt(n, 1))) },
		"many IDs": func(n int) Stop {
			s := cancel("acme", make([]message.ID, 100)...)
			for i := range s.IDs {
				s.IDs[i] = idAt(100*n+i, 1)
			}
			return s
		},
		"cutoff":  func(n int) Stop { return cutoff("acme", fmt.Sprint(n), n, idAt(n, 1), idAt(n, 2), idAt(n, 3)) },
		"opt-out": func(n int) Stop { return importOf("acme", n, 1) },
		"import":  func(n int) Stop { return importOf("acme", n, MaxEntries) },
		"removals": func(n int) Stop {
			s := importOf("acme", n, 100)
			for i, e := range s.Entries {
				s.Entries[i] = ListChange{Account: fmt.Sprint(n, "-", i), Address: e.Address + strings.Repeat("x", 200)}
			}
			return s
		},
		"open":   func(n int) Stop { return Stop{Open: new(senderOf(n))} },
		"start":  func(n int) Stop { return Stop{Start: &Start{Sender: senderOf(n), Key: fmt.Sprintf("%064d", n)}} },
		"forget": func(n int) Stop { return Stop{Forget: &Forget{AddressHash: fmt.Sprintf("%064d", n)}} },
		"mixed":  mixedStop,
	} {
		before, d := liveHeapBytes(), newDriver()
		for n, added := 0, int64(0); added < 6*limit; n++ {
			s := decode(t, encode(t, stopFor(n)), new(Stop))
			d.finished, added = d.add(*s), added+s.size()
		}

		heap := liveHeapBytes() - before
		t.Logf("%s: %d stops take %d%% of the limit", shape, d.stops.Len(), 100*heap/limit)
		if heap > limit || heap < limit/3 {
			t.Errorf("%s: got %d bytes of heap for a limit of %d", shape, heap, limit)
		}
	}
}

// BenchmarkApply measures the commands that hold the lock of a full journal the longest.
func BenchmarkApply(b *testing.B) {
	sameRef := func(n int) Stop { return cutoff("a", "sale", n) }
	for _, c := range []struct {
		name    string
		stopFor func(n int) Stop
		command func(d *driver)
	}{
		{"one stop", mixedStop, func(d *driver) { d.add(mixedStop(1e6)) }},
		{"largest stop", mixedStop, func(d *driver) { d.add(importOf("b", 0, MaxEntries)) }},
		{"expiry", mixedStop, func(d *driver) { d.sleep(retention); d.apply() }},
		{"account erasure", sameRef, func(d *driver) { d.add(erasing(cutoff("a", "", 1e6))) }},
	} {
		b.Run(c.name, func(b *testing.B) {
			for b.Loop() {
				b.StopTimer()
				d := newDriver()
				d.commit.MaxBytes = 64 << 20
				d.fill(c.stopFor)
				runtime.GC()
				b.StartTimer()
				c.command(d)
			}
		})
	}
}
