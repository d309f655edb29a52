package reports

import (
	"strings"
	"testing"
	"testing/synctest"

	"forebay/appliance/test/testenv/rafttest"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/wal/message"
)

// A number can move to another account, and a person can still quote what its previous owner sent.
func TestReplyGoesToNumbersOwnerAndQuotesOnlyItsMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := rafttest.StartWithAccounts(t, "current", "previous")
		for _, id := range []message.AccountID{"current", "previous"} {
			callbackURL := "https://example.org/" + string(id)
			rafttest.UpdateAccount(t, cluster, id, account.FieldChanges{CallbackURL: &callbackURL})
		}
		h := newUnconfiguredHandler(Config{Cluster: cluster, Settings: fixedSettings{}})
		reply := &incomingReply{sink.Reply{From: "+4915112345678", Text: "yes"},
			replyReceiver{provider: "own", channel: message.ChannelWhatsApp, owner: "current"}}

		for sender, wantQuote := range map[string]bool{"current": true, "previous": false} {
			quoted := &message.Record{Message: message.Message{Account: sender, ClientRef: "order-7"}}
			callback, cause := h.newReplyCallback(reply, quoted)
			if callback == nil {
				t.Fatalf("the reply to a message of %s is discarded: %s", sender, cause)
			}
			if callback.Account != "current" || strings.Contains(callback.Body, "order-7") != wantQuote {
				t.Errorf("the reply to a message of %s goes to %s as %s", sender, callback.Account, callback.Body)
			}
		}
	})
}
