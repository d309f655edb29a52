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

// manualTableRow returns an answer as the manual has it.
func manualTableRow(c sink.ResponseRule) string {
	outcome := c.Outcome.String()
	switch {
	case c.RecipientOnly:
		outcome += ", for this recipient"
	case c.Outcome == sink.OutcomeThrottled && c.ProviderWide:
		outcome += ", for the whole sender"
	}
	if c.RetryAfter > 0 {
		outcome += ", for at least " + strings.TrimSuffix(strings.TrimSuffix(c.RetryAfter.Round(time.Second).String(), "0s"), "0m")
	}
	code := ""
	if c.Code != "" {
		code = "`" + c.Code + "`"
	}
	return fmt.Sprintf("| %s | %s | %s | %s |\n", c.Response, outcome, code, c.Text)
}

// CheckManualTable compares a channel's table of answers with the one in the manual, which stands
// between the comments <!-- NAME --> and <!-- end -->. With UPDATE_MANUAL=1 in the environment it
// writes it there.
func CheckManualTable(t *testing.T, name string, classifications []sink.ResponseRule) {
	t.Helper()
	page, err := os.ReadFile(manualPath)
	if err != nil {
		t.Fatal(err)
	}
	marker := "<!-- " + name + " -->\n"
	before, rest, ok := strings.Cut(string(page), marker)
	got, after, hasEnd := strings.Cut(rest, "<!-- end -->\n")
	if !ok || !hasEnd {
		t.Fatalf("%s has no table between %q and <!-- end -->", manualPath, strings.TrimSpace(marker))
	}
	want := "\n| answer | the attempt ends as | code | the sender reads |\n|---|---|---|---|\n"
	for _, c := range classifications {
		want += manualTableRow(c)
	}
	want += "\n"
	if got == want {
		return
	}
	if os.Getenv("UPDATE_MANUAL") == "" {
		t.Fatalf("the table %s in %s is not the channel's; run the test with UPDATE_MANUAL=1", name, manualPath)
	}
	if err := os.WriteFile(manualPath, []byte(before+marker+want+"<!-- end -->\n"+after), 0o644); err != nil {
		t.Fatal(err)
	}
}
