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

	"forebay/appliance/test/testenv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// For any sequence of operations, the total granted never exceeds the pool's size. A tenant that
// currently holds no capacity is rejected only if it requests more than the pool has free. If there
// is only one tenant, that tenant gets half of the pool.
func TestPoolEnforcesFairShares(t *testing.T) {
	t.Parallel()
	testenv.CheckProperty(t, func(t *rapid.T) {
		size := rapid.Int64Range(1, 200).Draw(t, "size")
		var p Pool
		p.SetSize(size)
		usage := map[string]int64{}
		used := int64(0)
		for range rapid.IntRange(1, 200).Draw(t, "steps") {
			tenant := rapid.SampledFrom([]string{"a", "b", "c", "d", "e", "f"}).Draw(t, "tenant")
			n := rapid.Int64Range(1, 5).Draw(t, "n")
			if rapid.Bool().Draw(t, "release") {
				n = min(n, usage[tenant])
				p.Release(tenant, n)
				usage[tenant], used = usage[tenant]-n, used-n
				continue
			}
			freeCapacity := size - used
			got := p.TryAcquire(tenant, n)
			if want := usage[tenant]+n <= freeCapacity; got != want {
				t.Fatalf("%s holds %d of %d, %d are free: TryAcquire(%d) = %v",
					tenant, usage[tenant], size, freeCapacity, n, got)
			}
			if got {
				usage[tenant], used = usage[tenant]+n, used+n
			}
			if used > size || p.TotalInUse() != used {
				t.Fatalf("%d of %d were granted, but Used() = %d", used, size, p.TotalInUse())
			}
		}
		for tenant, n := range usage {
			p.Release(tenant, n)
		}
		singleTenantUsage := int64(0)
		for p.TryAcquire("alone", 1) {
			singleTenantUsage++
		}
		if singleTenantUsage != (size+1)/2 {
			t.Fatalf("a single tenant got %d of %d, want half", singleTenantUsage, size)
		}
		if size > 1 && !p.TryAcquire("newcomer", 1) {
			t.Fatalf("a new tenant got nothing from a pool of %d while another tenant holds %d",
				size, singleTenantUsage)
		}
	})
}

// The waiting tenant with the lowest usage is served next, and a large request is not skipped in
// favor of smaller ones.
func TestPoolServesLowestUsageFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p Pool
		p.SetSize(10)
		var wg sync.WaitGroup
		startWaiter := func(tenant string, n int64, wantWait time.Duration) {
			start := time.Now()
			wg.Go(func() {
				if err := p.Acquire(t.Context(), tenant, n); err != nil || time.Since(start) != wantWait {
					t.Errorf("%s acquired %d after %v with error %v; want success after %v",
						tenant, n, time.Since(start), err, wantWait)
				}
				time.Sleep(time.Second)
				p.Release(tenant, n)
			})
			synctest.Wait()
		}
		if !p.TryAcquire("busy", 5) {
			t.Fatal("could not acquire half of the pool")
		}
		startWaiter("busy", 1, time.Second)
		startWaiter("busy", 1, 2*time.Second) // this request must wait until tenant "large" has been served
		startWaiter("large", 9, time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := p.Acquire(ctx, "impatient", 6); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, want context.DeadlineExceeded", err)
		}
		p.Release("busy", 5)
		wg.Wait()
		if p.TotalInUse() != 0 || len(p.usageByTenant) != 0 || len(p.waitersByTenant) != 0 {
			t.Errorf("got %d used by %v and %d tenants waiting, want an empty pool",
				p.TotalInUse(), p.usageByTenant, len(p.waitersByTenant))
		}
	})
}

func TestQueueOrdersByUsageThenArrival(t *testing.T) {
	var queue Queue[string]
	entries := map[string]*Entry[string]{}
	for _, name := range []string{"a", "b", "c", "d", "e"} {
		entries[name] = &Entry[string]{}
		queue.Push(entries[name], name, 2)
	}
	entries["a"].SetUsage(3)
	entries["d"].SetUsage(1)
	entries["c"].Remove()
	order := ""
	for name, ok := queue.Peek(); ok; name, ok = queue.Peek() {
		order += name
		entries[name].Remove()
	}
	if order != "dbea" {
		t.Errorf("got order %q, want dbea", order)
	}
}

func TestTenantKeyForAddrGroupsIPv6ByPrefix(t *testing.T) {
	for address, want := range map[string]string{
		"192.0.2.1": "192.0.2.1", "::ffff:192.0.2.1": "192.0.2.1", "2001:db8:1:2:3:4:5:6": "2001:db8:1:2::",
		"fe80::1%eth0": "fe80::"} {
		if got := TenantKeyForAddr(netip.MustParseAddr(address)).String(); got != want {
			t.Errorf("%s: got %s, want %s", address, got, want)
		}
	}
}
