package delivery

import (
	"testing"
	"testing/synctest"

	"forebay/appliance/config"
	"forebay/appliance/test/testenv/rafttest"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/sink/channel/gateway"
)

// An account can read its token, and put another account's name into it. Revisions are random, but
// two accounts have the same one if an operator imports an edited copy of an account.
func TestReplyTokenOfOneAccountDoesNotSignForAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := rafttest.StartWithAccounts(t)
		imported, err := cluster.BeginImport(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for _, id := range []string{"ann", "eve"} {
			stored := &account.StoredAccount{
				Account:          account.Account{ID: id, Plan: "basic", ProviderNames: []string{"own"}},
				ProviderSettings: map[string]account.ProviderSettings{"own": {Revision: "1", FirstRevision: "1"}},
			}
			if _, err := imported.Add(raftstate.ImportObject{Account: stored}); err != nil {
				t.Fatal(err)
			}
		}
		if err := imported.Commit(t.Context(), func(int) {}); err != nil {
			t.Fatal(err)
		}

		router := &Router{cfg: RouterConfig{Cluster: cluster}}
		router.ActiveChannels.Store(&ChannelSet{hasPerAccountProvider: true,
			providers: map[string]config.Provider{"own": {Channel: "http", AccountSettings: []string{"token"}}}})
		ofAnn, annErr := router.replyToken("own", "ann")
		ofEve, eveErr := router.replyToken("own", "eve")
		if annErr != nil || eveErr != nil {
			t.Fatal(annErr, eveErr)
		}

		macAndName, err := gateway.TokenEncoding.DecodeString(ofEve[len(gateway.ReplyTokenPrefix):])
		if err != nil || gateway.NewReplyToken(macAndName, "ann") == ofAnn {
			t.Errorf("eve's token %s yields ann's token %s; error %v", ofEve, ofAnn, err)
		}
	})
}
