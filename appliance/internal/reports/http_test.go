package reports

import (
	"strings"
	"testing"

	"forebay/appliance/config"
	"forebay/sink/channel/gateway"
	"forebay/wal/message"
)

func newAccountHook() httpHook {
	provider := &config.Provider{AccountSettings: []string{"token"}}
	provider.HTTP.Replies = gateway.ReplySettings{IDPointer: "/all/*/id", FromPointer: "/from",
		TextPointer: "/text"}
	for _, status := range []string{"sent", "delivered"} {
		provider.HTTP.Reports.Rules = append(provider.HTTP.Reports.Rules,
			gateway.Rule{Pointer: "/all/*", Values: []string{status}, Outcome: status})
	}
	return httpHook{provider: provider, source: reportSourceHTTP}
}

func TestBatchOfRepliesIsChargedAfterSplitting(t *testing.T) {
	h, req := newUnconfiguredHandler(Config{}), newAccountHook()
	h.accountHookMemory.SetSize(1 << 30)
	fields := []byte(`{"from":"+4915112345678","text":"` + strings.Repeat("x", 1000) +
		`","all":[` + strings.Repeat(`{"id":1},`, 199) + `{"id":1}]}`)
	replies, err := req.provider.HTTP.ParseReplies(fields)
	if err != nil {
		t.Fatal(err)
	}
	_, err = h.reserveHookMemory(req, "eve", fields, replies)
	if got := h.accountHookMemory.TotalInUse(); err != nil || got < hookFieldCopies*200*1000 {
		t.Errorf("%d bytes are charged for 200 replies of 1,000 bytes; error %v", got, err)
	}
}

func TestLongBatchOfReportsStaysSmallAndLosesNoStatus(t *testing.T) {
	fields := []byte(`{"all":[` + strings.Repeat(`"sent",`, 200) + `"delivered"]}`)
	got, err := newUnconfiguredHandler(Config{}).parseHTTPReports(newAccountHook(), fields)
	if len(got) != freeRequestsPerMessage+1 || got[len(got)-1].Status != message.Delivered {
		t.Errorf("got %d reports and error %v, want the first ones and the delivery", len(got), err)
	}
}
