package operations

import (
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi/admin"
)

func TestAdviceOfDiskAlertFindsAccountAndFreesSpace(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const count, size = 100, 400 << 10
		n := appliancetest.Start(t, appliancetest.WithEmbeddedStore)
		n.APIKey = appliancetest.EnsureAccount(t, n.Admin, "hog", "premium")
		body := appliancetest.RandomText(rand.New(rand.NewPCG(1, 1)), size)
		for range count {
			n.MustSubmit(map[string]any{"channel": "archive", "body": body})
		}
		time.Sleep(10 * time.Second)
		tableBytes := func() (total int64) {
			paths, _ := filepath.Glob(filepath.Join(n.DataDir(), "store", "*.sst"))
			for _, path := range paths {
				if info, err := os.Stat(path); err == nil { // a compaction may have deleted it
					total += info.Size()
				}
			}
			return total
		}
		before := tableBytes()

		list, err := admin.Call[monitor.AccountActivityList](t.Context(), n.Admin.Client,
			"GET /account-activity", nil)
		must(t, "list the accounts", err)
		if a := list.Data[0]; a.Account != "hog" || a.Usage.Quotas[0].Used < count*size {
			t.Errorf("the first account is %+v, want hog with its storage", a)
		}
		operator := acceptance.Cell{Node: n, T: t}
		operator.Call("PATCH /accounts/hog", map[string]any{"suspended": true})
		operator.Call("POST /erasures", map[string]any{"account": "hog"})
		appliancetest.EventuallyWithSlowPolling(t, 5*time.Minute, "the store shrinks", func() bool {
			return tableBytes() < before/4
		})
	})
}
