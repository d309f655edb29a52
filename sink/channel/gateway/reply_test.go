package gateway_test

import (
	"slices"
	"testing"

	"forebay/sink"
	"forebay/sink/channel/gateway"
)

// checkKeyword checks that each text is classified as want: "stop", "start" or "".
func checkKeyword(t *testing.T, s gateway.Settings, fields, want string, texts ...string) {
	t.Helper()
	for _, text := range texts {
		reply := sink.Reply{From: "+14155552000", Text: text, Original: []byte(fields)}
		isStop, isStart := s.MatchKeyword(&reply)
		if isStop != (want == "stop") || isStart != (want == "start") {
			t.Errorf("%s: %q with %s: isStop = %v, isStart = %v; want %q",
				s.Preset, text, fields, isStop, isStart, want)
		}
	}
}

func TestPresetsShareTheirStopWordsAndIgnorePunctuationAroundThem(t *testing.T) {
	shared := loadPreset(t, "twilio").Replies.Stop
	for _, preset := range gateway.PresetNames() {
		s := loadPreset(t, preset)
		if !s.HasReplies() {
			continue
		}
		if !slices.Equal(s.Replies.Stop, shared) {
			t.Errorf("%s has the stop words %q, want %q", preset, s.Replies.Stop, shared)
		}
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
	if isStop, _ := s.MatchKeyword(&replies[0]); !isStop || replies[0].From != "+12025550123" {
		t.Errorf("got a reply from %s, with isStop = %v", replies[0].From, isStop)
	}
}
