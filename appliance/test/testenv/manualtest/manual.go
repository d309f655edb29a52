// Package manualtest keeps tables in the manual, such as the channels' response rules, equal to the code.
package manualtest

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/sink"
)

// formatRuleAsMarkdown formats a response rule as a Markdown table row for the manual.
func formatRuleAsMarkdown(rule sink.ResponseRule) string {
	outcome := rule.Outcome.String()
	switch {
	case rule.AffectsRecipientOnly:
		outcome += ", for this recipient"
	case rule.Outcome == sink.OutcomeThrottled && rule.IsProviderWide:
		outcome += ", for the whole provider"
	}
	if rule.RetryAfter > 0 {
		outcome += ", for at least " +
			strings.TrimSuffix(strings.TrimSuffix(rule.RetryAfter.Round(time.Second).String(), "0s"), "0m")
	}
	code := ""
	if rule.Code != "" {
		code = "`" + rule.Code + "`"
	}
	return fmt.Sprintf("| %s | %s | %s | %s |\n", rule.Response, outcome, code, rule.Text)
}

// CheckRulesAreDocumented checks that the manual's table of a channel's response rules is up to
// date.
func CheckRulesAreDocumented(t *testing.T, pageName, name string, rules []sink.ResponseRule) {
	t.Helper()
	path := "../../../packaging/doc/" + pageName // relative to a channel's package
	table := "| response | attempt outcome | error code | error message |\n|---|---|---|---|\n"
	for _, rule := range rules {
		table += formatRuleAsMarkdown(rule)
	}
	CheckTable(t, path, name, table)
}

// CheckTable checks that the page at path has the Markdown table between the comments <!-- NAME -->
// and <!-- end -->. `make generate` writes it there.
func CheckTable(t *testing.T, path, name, table string) {
	t.Helper()
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	marker := "<!-- " + name + " -->\n"
	textBeforeMarker, rest, ok := strings.Cut(string(page), marker)
	_, after, hasEnd := strings.Cut(rest, "<!-- end -->\n")
	if !ok || !hasEnd {
		t.Fatalf("%s has no table between %q and <!-- end -->", path, strings.TrimSpace(marker))
	}
	testenv.CheckGenerated(t, path, textBeforeMarker+marker+"\n"+table+"\n<!-- end -->\n"+after)
}

// ReadTable returns the rows of the first table after a heading, such as "## Metrics", on the page at
// path. The cells have no backticks, and the table's header is left out.
func ReadTable(t *testing.T, path, heading string) (rows [][]string) {
	t.Helper()
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	_, section, _ := strings.Cut(string(page), "\n"+heading+"\n")
	_, table, hasTable := strings.Cut(section, "---|\n")
	if !hasTable {
		t.Fatalf("%s has no table after %q", path, heading)
	}
	table, _, _ = strings.Cut(table, "\n\n")

	for line := range strings.Lines(strings.ReplaceAll(table, "`", "")) {
		cells := strings.Split(strings.Trim(line, "|\n"), "|")
		for i, cell := range cells {
			cells[i] = strings.TrimSpace(cell)
		}
		rows = append(rows, cells)
	}
	return rows
}
