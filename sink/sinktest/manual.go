package sinktest

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"forebay/sink"
)

// manualPath is the manual's page about delivery, from the package of a channel.
const manualPath = "../../packaging/doc/delivery.md"

// rowOf returns an answer as the manual has it.
func rowOf(m sink.ResponseRule) string {
	end := m.Outcome.String()
	switch {
	case m.RecipientOnly:
		end += ", for this recipient"
	case m.Outcome == sink.OutcomeThrottled && m.ProviderWide:
		end += ", for the whole sender"
	}
	if m.RetryAfter > 0 {
		end += ", for at least " + strings.TrimSuffix(strings.TrimSuffix(m.RetryAfter.Round(time.Second).String(), "0s"), "0m")
	}
	code := ""
	if m.Code != "" {
		code = "`" + m.Code + "`"
	}
	return fmt.Sprintf("| %s | %s | %s | %s |\n", m.Response, end, code, m.Text)
}

// CheckManual compares a channel's table of answers with the one in the manual, which stands
// between the comments <!-- NAME --> and <!-- end -->. With UPDATE_MANUAL=1 in the environment it
// writes it there.
func CheckManual(t *testing.T, name string, answers []sink.ResponseRule) {
	t.Helper()
	page, err := os.ReadFile(manualPath)
	if err != nil {
		t.Fatal(err)
	}
	mark := "<!-- " + name + " -->\n"
	before, rest, ok := strings.Cut(string(page), mark)
	got, after, ended := strings.Cut(rest, "<!-- end -->\n")
	if !ok || !ended {
		t.Fatalf("%s has no table between %q and <!-- end -->", manualPath, strings.TrimSpace(mark))
	}
	want := "\n| answer | the attempt ends as | code | the sender reads |\n|---|---|---|---|\n"
	for _, m := range answers {
		want += rowOf(m)
	}
	want += "\n"
	if got == want {
		return
	}
	if os.Getenv("UPDATE_MANUAL") == "" {
		t.Fatalf("the table %s in %s is not the channel's; run the test with UPDATE_MANUAL=1", name, manualPath)
	}
	if err := os.WriteFile(manualPath, []byte(before+mark+want+"<!-- end -->\n"+after), 0o644); err != nil {
		t.Fatal(err)
	}
}
