//go:build system

package dispatch_test

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

// This is TestHostileAccountsDoNotDelayBystander on the real stores, which decide whose deliveries
// become due or expire next.
func TestHostileAccountsDoNotDelayBystanderOnRealStore(t *testing.T) {
	hostile := rapid.SliceOfN(hostileLoads([]int{1, 2}, []int{400}, []int{100, 20 << 10}), 1, 2)
	bystander := rapid.SampledFrom([]bystanderLoad{
		{"webhook:x.test:443/ordered", time.Second, 1000}, {targets["provider"], time.Second, 1000},
	})
	for name, store := range realStores {
		t.Run("store="+name, func(t *testing.T) {
			t.Parallel()
			testenv.CheckProperty(t, func(rt *rapid.T) {
				runBesideHostileAccounts(t, store, bystander.Draw(rt, "bystander"), hostile.Draw(rt, "hostile")).
					check(rt)
			})
		})
	}
}
