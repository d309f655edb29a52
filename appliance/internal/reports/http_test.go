package reports

import (
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/httpapi"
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

// plainTokens issues tokens whose MAC is just a hash of what they name.
type plainTokens struct{ Channels }

func (plainTokens) ReplyToken(_ string, owner message.AccountID) (string, error) {
	return gateway.NewReplyToken([]byte(hashText(string(owner))), string(owner)), nil
}

func (p plainTokens) IsReplyToken(provider string, owner message.AccountID, token string) (bool, error) {
	valid, err := p.ReplyToken(provider, owner)
	return token == valid, err
}

func (plainTokens) ReportToken(_ string, id message.ID) (string, error) {
	return gateway.NewReportToken(id, []byte(hashText(id.String()))), nil
}

type noHookLimit struct{ Limiter }

func (noHookLimit) AdmitHookRequest(string) time.Duration { return 0 }

// An account knows the hook URLs of its own number and messages, and can edit what they name.
func TestHookTokenIsValidOnlyForItsOwnAccountOrMessage(t *testing.T) {
	h := newUnconfiguredHandler(Config{Channels: plainTokens{}, Limiter: noHookLimit{},
		Logger: slog.New(slog.DiscardHandler)})
	h.providers.Store(&providerSet{byName: map[string]config.Provider{"own": *newAccountHook().provider}})
	ownID, otherID := message.ID{1}, message.ID{2}
	replyMAC, reportMAC := []byte(hashText("eve")), []byte(hashText(ownID.String()))

	for _, c := range []struct {
		name, token  string
		wantAccepted bool
	}{
		{"own replies", gateway.NewReplyToken(replyMAC, "eve"), true},
		{"another account's replies", gateway.NewReplyToken(replyMAC, "ann"), false},
		{"own message", gateway.NewReportToken(ownID, reportMAC), true},
		{"another message", gateway.NewReportToken(otherID, reportMAC), false},
	} {
		isAccepted := false
		readBody := func(bool) ([]byte, error) {
			isAccepted = true
			return nil, io.ErrUnexpectedEOF
		}

		err := h.ReceiveHTTPHook(t.Context(),
			httpapi.HTTPHookRequest{Provider: "own", Token: c.token, ReadBody: readBody})
		if isAccepted != c.wantAccepted {
			t.Errorf("%s: accepted = %v, error %v", c.name, isAccepted, err)
		}
	}
}
