package cluster

import (
	"testing"
	"testing/synctest"

	"forebay/appliance/test/testenv/rafttest"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

func TestPlatformKeyExposesOnlyProviderSettingsUnderItsPrefix(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := rafttest.StartWithAccounts(t, "blog-1", "shop-1")
		rafttest.PutNumber(t, node, "blog-1", "own", "1")
		rafttest.PutNumber(t, node, "shop-1", "own", "2")

		got := Admin{RaftNode: node}.listExposedProviderSettings(&account.Key{Account: "shop-*"}, "", admin.RoleAdmin)
		if len(got) != 1 || got[0].Account != "shop-1" {
			t.Errorf("got %+v, want only the settings of shop-1", got)
		}
	})
}
