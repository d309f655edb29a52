package gateway_test

import (
	"testing"

	"forebay/sink"
	"forebay/sink/channel/gateway"
)

// checkKeyword checks that each text is classified as want: "stop", "start" or "".
func checkKeyword(t *testing.T, s gateway.Settings, fields, want string, texts ...string) {
	t.Helper()
	for _, text := range texts {
		reply := sink.Reply{From: "+14155552000", Text: text, Original: []byte(fields)}
		names := map[sink.Keyword]string{sink.KeywordStop: "stop", sink.KeywordStart: "start"}
		if got := names[s.MatchKeyword(&reply)]; got != want {
			t.Errorf("%s: %q with %s is %q, want %q", s.Preset, text, fields, got, want)
		}
	}
}

func TestEveryProviderHasTheStopWordsAndIgnoresPunctuationAroundThem(t *testing.T) {
	added := gateway.Settings{Replies: gateway.ReplySettings{Stop: []string{"ARRÊT"}, Start: []string{"OUI"}}}
	for _, s := range []gateway.Settings{loadPreset(t, "twilio"), loadPreset(t, "vonage"), {}, added} {
		checkKeyword(t, s, "{}", "stop", "stop", "quit", "end", "revoke", "opt out", "cancel",
			"unsubscribe", "Stop.", " “STOP” !!\n", "Opt\u00a0 out", "stop 🛑", "Stop‼\ufe0f")
		checkKeyword(t, s, "{}", "start", " Start\n")
		checkKeyword(t, s, "{}", "", "", "!", "Please stop by", "non-stop", "Stop 5", "Start?")
	}
}

func TestOperatorsStopWordsMayHaveSymbolsAndMarks(t *testing.T) {
	s := gateway.Settings{Replies: gateway.ReplySettings{Stop: []string{"#off", "रोको"}}}
	checkKeyword(t, s, "{}", "stop", "#OFF", "रोको।")
	checkKeyword(t, s, "{}", "", "off")
}

func TestListWithStopItselfReplacesTheBuiltInWords(t *testing.T) {
	s := gateway.Settings{Replies: gateway.ReplySettings{Stop: []string{"stop", "BAJA"}, Start: []string{"Start"}}}
	checkKeyword(t, s, "{}", "stop", "STOP", "Baja")
	checkKeyword(t, s, "{}", "start", "START")
	checkKeyword(t, s, "{}", "", "Cancel", "UNSTOP")
}

func TestKeywordsIgnoreCaseAndAccents(t *testing.T) {
	s := gateway.Settings{Replies: gateway.ReplySettings{
		Stop: []string{"İPTAL", "ÇIKIŞ", "ARRET", "SCHLUSS", "ΤΈΛΟΣ", "बंद"}, Start: []string{"SÍ"}}}
	checkKeyword(t, s, "{}", "stop", "iptal", "IPTAL", "çıkış", "cikis",
		"Arrêt", "Arre\u0302t", "Schluß", "τελος", "Stóp")
	checkKeyword(t, s, "{}", "start", "si")
	checkKeyword(t, s, "{}", "", "बद")
}

func TestPartOfALongReplyIsNoKeyword(t *testing.T) {
	s := loadPreset(t, "vonage")
	checkKeyword(t, s, `{"concat":"true","concat-total":"2","concat-part":"2"}`, "", "end.", "start")
	checkKeyword(t, s, `{"concat":true,"concat-total":2,"concat-part":2}`, "", "end.")
	checkKeyword(t, s, `{"concat":"true","concat-total":"1","concat-part":"1"}`, "stop", "STOP")
}

func TestTwiliosClassificationWins(t *testing.T) {
	s := loadPreset(t, "twilio")
	checkKeyword(t, s, `{"OptOutType":"STOP"}`, "stop", "BAJA", "YES")
	checkKeyword(t, s, `{"OptOutType":"START"}`, "start", "ALTA")
	checkKeyword(t, s, `{"OptOutType":"HELP"}`, "", "CANCEL", "YES")
	checkKeyword(t, s, `{"OptOutType":"a new value"}`, "stop", "STOP")
}

func TestSeveralRepliesUnderOneIDAreAnError(t *testing.T) {
	s := gateway.Settings{Replies: gateway.ReplySettings{
		IDPointer: "/batch", FromPointer: "/a/*/from", TextPointer: "/a/*/text"}}
	const fields = `{"batch":1,"a":[{"from":"1","text":"Hi"},{"from":"2","text":"STOP"}]}`
	if replies, err := s.ParseReplies([]byte(fields)); err == nil {
		t.Errorf("got %+v, want an error", replies)
	}
}

func TestStopOverRCSCountsForThePhoneNumber(t *testing.T) {
	s := loadPreset(t, "twilio")
	replies, err := s.ParseReplies([]byte(`{"MessageSid":"SM1","From":"rcs:+12025550123","Body":"STOP"}`))
	if err != nil {
		t.Fatal(err)
	}
	if isStop := s.MatchKeyword(&replies[0]) == sink.KeywordStop; !isStop || replies[0].From != "+12025550123" {
		t.Errorf("got a reply from %s, with isStop = %v", replies[0].From, isStop)
	}
}
