package fairshare

import (
	"context"
	"errors"
	"net/netip"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"pgregory.net/rapid"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// TestShares: whatever holders do, no more is given than there is; one that comes with nothing is
// refused only if nothing is left; and who is alone gets half, however it asks.
func TestShares(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		size := rapid.Int64Range(1, 200).Draw(t, "size")
		var p Pool
		p.SetSize(size)
		held := map[string]int64{}
		used := int64(0)
		for range rapid.IntRange(1, 200).Draw(t, "steps") {
			who := rapid.SampledFrom([]string{"a", "b", "c", "d", "e", "f"}).Draw(t, "who")
			n := rapid.Int64Range(1, 5).Draw(t, "n")
			if rapid.Bool().Draw(t, "release") {
				n = min(n, held[who])
				p.Release(who, n)
				held[who], used = held[who]-n, used-n
				continue
			}
			free := size - used
			got := p.TryAcquire(who, n)
			if want := held[who]+n <= free; got != want {
				t.Fatalf("%s has %d of %d, %d are free: %d more given %v", who, held[who], size, free, n, got)
			}
			if got {
				held[who], used = held[who]+n, used+n
			}
			if used > size || p.Used() != used {
				t.Fatalf("%d of %d are given, it says %d", used, size, p.Used())
			}
		}
		for who, n := range held {
			p.Release(who, n)
		}
		alone := int64(0)
		for p.TryAcquire("alone", 1) {
			alone++
		}
		if alone != (size+1)/2 {
			t.Fatalf("one that is alone gets %d of %d", alone, size)
		}
		if size > 1 && !p.TryAcquire("newcomer", 1) {
			t.Fatalf("a newcomer gets nothing of %d beside one that has %d", size, alone)
		}
	})
}

// TestTurns: of those who wait, the one that has least is next, and nobody is passed over for being
// large.
func TestTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p Pool
		p.SetSize(10)
		var all sync.WaitGroup
		wait := func(who string, n int64, until time.Duration) {
			began := time.Now()
			all.Go(func() {
				if err := p.Acquire(t.Context(), who, n); err != nil || time.Since(began) != until {
					t.Errorf("%s gets %d after %v, %v; want %v", who, n, time.Since(began), err, until)
				}
				time.Sleep(time.Second)
				p.Release(who, n)
			})
			synctest.Wait()
		}
		if !p.TryAcquire("busy", 5) {
			t.Fatal("half is refused")
		}
		wait("busy", 1, time.Second)
		wait("busy", 1, 2*time.Second) // behind the large one
		wait("large", 9, time.Second)
		gone, leave := context.WithTimeout(t.Context(), time.Second)
		defer leave()
		if err := p.Acquire(gone, "impatient", 6); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v", err)
		}
		p.Release("busy", 5)
		all.Wait()
		if p.Used() != 0 || len(p.usageByTenant) != 0 || len(p.waitersByTenant) != 0 {
			t.Errorf("%d are used, held by %v; %d wait", p.Used(), p.usageByTenant, len(p.waitersByTenant))
		}
	})
}

// TestLine: whoever has least is next, and of equals the one that joined first.
func TestLine(t *testing.T) {
	var line Queue[string]
	places := map[string]*Entry[string]{}
	for _, name := range []string{"a", "b", "c", "d", "e"} {
		places[name] = &Entry[string]{}
		line.Push(places[name], name, 2)
	}
	places["a"].SetUsage(3)
	places["d"].SetUsage(1)
	places["c"].Remove()
	order := ""
	for name, ok := line.Peek(); ok; name, ok = line.Peek() {
		order += name
		places[name].Remove()
	}
	if order != "dbea" {
		t.Errorf("got the order %q, want dbea", order)
	}
}

func TestSite(t *testing.T) {
	for address, want := range map[string]string{
		"192.0.2.1": "192.0.2.1", "::ffff:192.0.2.1": "192.0.2.1", "2001:db8:1:2:3:4:5:6": "2001:db8:1:2::", "fe80::1%eth0": "fe80::"} {
		if got := SiteAddr(netip.MustParseAddr(address)).String(); got != want {
			t.Errorf("%s: got %s, want %s", address, got, want)
		}
	}
}

func BenchmarkPool(b *testing.B) {
	var p Pool
	p.SetSize(1 << 30)
	b.RunParallel(func(pb *testing.PB) {
		for pb.Next() {
			p.TryAcquire("account", 300)
			p.Release("account", 300)
		}
	})
}
