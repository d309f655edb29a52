//go:build system || containers

package test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// manual contains the commands and configuration files that appear in the README and the manual.
type manual struct {
	blocks []*codeBlock
	// inlineCommands lists the commands that the manual mentions in running text. The key is the
	// command without its arguments, and the value is the page that mentions the command.
	inlineCommands map[string]string
}

// codeBlock is a fenced code block in the manual. Its language says what it contains:
//
//   - "sh": commands.
//   - "yaml" or "ini": a file, whose path is given in a comment on the first line.
//   - "json" or no language: sample requests or output, which the tests skip.
type codeBlock struct {
	page, section, language, text string
	followed                      bool // set once a test has run the block's commands or written its file
}

// testedElsewhere maps each command that this package does not run to the test or procedure that
// covers the command.
var testedElsewhere = map[string]string{
	"make run":         "TestServeDev, except for the build",
	"make run-cluster": "TestRunClusterDoesWhatItPrints",
	// The following commands need failing webhook receivers or more nodes, so tests in the main Go
	// module cover them.
	"forebay endpoint enable":                         "TestWebhooksUseEndpointSecretAndHeaders",
	"forebay endpoint set":                            "TestWebhookCommands",
	"forebay cluster add 6 10.0.0.6:7070":             "TestCLIAddsAndRemovesClusterMember",
	"forebay cluster transfer":                        "TestCLIAddsAndRemovesClusterMember",
	"forebay cluster remove":                          "TestCLIAddsAndRemovesClusterMember",
	"forebay cluster remove 3":                        "TestCLIAddsAndRemovesClusterMember",
	"forebay account delete":                          "TestAccountSuspensionCancellationAndDeletion",
	"forebay plan set":                                "TestAccountSuspensionCancellationAndDeletion",
	"forebay plan delete":                             "TestPlansCanBeChangedByCommandAndByFile",
	"forebay outbox":                                  "TestOutboxSendsOnlyCommittedRows",
	"forebay alert test":                              "TestAlertTestShowsEachResponse",
	"forebay provider":                                "TestReplyURLIsOnlyForAdminsAndEndsWhenItIsRevoked",
	"forebay provider list":                           "TestProvidersFallBackAndServeOnlyAssignedAccounts",
	"forebay provider test":                           "TestProvidersFallBackAndServeOnlyAssignedAccounts",
	"forebay provider test sms":                       "TestProviderExamplesInManual",
	"forebay erase":                                   "TestAccountSuspensionCancellationAndDeletion",
	"forebay erase --to ann@example.org":              "TestAccountSuspensionCancellationAndDeletion",
	"forebay export --to ann@example.org > ann.jsonl": "TestAccountSuspensionCancellationAndDeletion",
	"forebay encryption status":                       "TestEncryptionCommands",
	"forebay encryption reencrypt":                    "TestEncryptionCommands",
	"forebay encryption reencrypt --replace-lost":     "TestEncryptionCommands",
	"forebay audit-log --key KEYID":                   "TestKeyRevokeListsEndpoints",
	"forebay key revoke":                              "TestKeyRevokeListsEndpoints",
	"forebay endpoint disable":                        "TestWebhookCommands",
	"forebay usage":                                   "the tests in appliance/cmd/forebay",
	// These commands need a second cluster.
	"forebay account export":                       "TestAccountExportAndImportCommands",
	"forebay account export acme":                  "TestAccountExportAndImportCommands",
	"forebay account import":                       "TestAccountExportAndImportCommands",
	"forebay account export acme --file acme.json": "TestAccountExportAndImportCommands",
	"forebay account import acme.json":             "TestAccountExportAndImportCommands",
	"forebay account import acme.json --dry-run":   "TestAccountExportAndImportCommands",
	// These commands are part of the procedure that replaces a certificate authority.
	"forebay cluster certs --dir new-certs 1 2 3":  "TestClusterSimulationOfRareFaults",
	"cat certs/ca.pem new-certs/ca.pem > both.pem": "TestClusterSimulationOfRareFaults",
	"forebay account list":                         "the tests in appliance/cmd/forebay",
	"forebay token list":                           "the tests in appliance/cmd/forebay",
	"forebay key list":                             "the tests in appliance/cmd/forebay",
	"forebay key list acme":                        "the tests in appliance/cmd/forebay",
	"forebay message follow":                       "the tests in appliance/cmd/forebay",
	"forebay message resend":                       "TestResendCommandResendsFailedMessagesOnce",
	"forebay endpoint list":                        "TestWebhookCommands",
	"forebay database adopt":                       "TestStaleDatabaseIsAdoptedOnlyKnowingly",
	"forebay conflict list":                        "TestRestoreDoesNotBringBackEndpointsOrCredentials",
	"forebay conflict resolve":                     "TestRestoreDoesNotBringBackEndpointsOrCredentials",
	"forebay message release":                      "TestRestoredStorePausesDelivery",
}

// inlineCommandPattern matches a forebay command in inline code and captures its leading words.
var inlineCommandPattern = regexp.MustCompile("`(?:bin/)?(forebay(?: [a-z]+)+)[ `]")

// commandWithConfirmationPattern matches the commands that can ask for confirmation.
var commandWithConfirmationPattern = regexp.MustCompile(
	`forebay (restore|wal salvage|database adopt|message release|upgrade finalize|` +
		`cluster (recover|remove)|verify --write-off)`)

// readManual parses the README and all pages of the manual.
func readManual(t *testing.T) *manual {
	t.Helper()
	pages, err := filepath.Glob("../doc/*.md")
	must(t, "list manual pages", err)
	m := &manual{inlineCommands: map[string]string{}}
	for _, path := range append(pages, "../../README.md") {
		text, err := os.ReadFile(path)
		must(t, "read manual page", err)
		m.parsePage(strings.TrimSuffix(filepath.Base(path), ".md"), string(text))
	}
	if len(m.blocks) < 20 {
		t.Fatalf("found %d code blocks in the manual, want at least 20", len(m.blocks))
	}
	return m
}

// parsePage adds the code blocks and inline commands of a Markdown page to m.
func (m *manual) parsePage(page, text string) {
	section := ""
	var b *codeBlock
	for line := range strings.Lines(text) {
		info, isFence := strings.CutPrefix(line, "```")
		switch {
		case isFence && b == nil:
			b = &codeBlock{page: page, section: section, language: strings.TrimSpace(info)}
		case isFence:
			if b.language != "" && b.language != "json" {
				m.blocks = append(m.blocks, b)
			}
			b = nil
		case b != nil:
			b.text += line
		default:
			if strings.HasPrefix(line, "#") {
				section = strings.TrimSpace(strings.TrimLeft(line, "#"))
			}
			for _, command := range inlineCommandPattern.FindAllStringSubmatch(line, -1) {
				m.inlineCommands[command[1]] = page
			}
		}
	}
}

// commands returns the commands of an sh block, with continuation lines joined and trailing
// comments removed.
func (b *codeBlock) commands() (lines []string) {
	for line := range strings.Lines(strings.ReplaceAll(b.text, "\\\n", "")) {
		if line, _, _ = strings.Cut(strings.TrimSpace(line), "  #"); line != "" {
			lines = append(lines, strings.TrimSpace(line))
		}
	}
	return lines
}

// follow carries out a section of the manual and returns the output of the section's commands. It
// processes the section's code blocks in order. A shell block is run. A block that shows a file's
// content is written to that file. The replacements are pairs of a placeholder and its value, as
// for strings.NewReplacer.
func (m *machine) follow(page, section string, replacements ...string) string {
	m.t.Helper()
	var outputs []string
	for _, b := range m.manual.blocks {
		if b.page != page || b.section != section {
			continue
		}
		text := strings.NewReplacer(replacements...).Replace(b.text)
		if b.language == "sh" {
			// The script has no terminal on which an operator could confirm a command.
			text = commandWithConfirmationPattern.ReplaceAllString(text, "$0 --yes")
			outputs = append(outputs, m.mustRun("set -e; cd /root\n"+text))
		} else {
			m.writeFileBlock(text)
		}
		b.followed = true
	}
	if outputs == nil {
		m.t.Fatalf("manual page %s has no sh block under the heading %q", page, section)
	}
	return strings.Join(outputs, "\n")
}

// writeFileBlock writes a code block from the manual to a file. The block's first line is a comment
// that gives the file's path.
func (m *machine) writeFileBlock(text string) {
	m.t.Helper()
	path := regexp.MustCompile(`^# (/\S+)`).FindStringSubmatch(text)
	if path == nil {
		m.t.Fatalf("code block does not start with a file path:\n%s", text)
	}
	must(m.t, "create parent directory of "+path[1], os.MkdirAll(filepath.Dir(m.root+path[1]), 0o755))
	must(m.t, "write "+path[1], os.WriteFile(m.root+path[1], []byte(text), 0o644))
}

// findUntested returns the commands and files in the manual that no test covers. history contains
// every script that was run on the machine.
func (m *manual) findUntested(history string) (untested []string) {
	for _, b := range m.blocks {
		switch {
		case b.followed:
		case b.page == "sending", b.page == "webhooks", b.page == "email":
			// Covered by TestSendingExamples in appliance/test/acceptance.
		case b.page == "scheduling": // covered by TestSchedulingExamples in appliance/test/acceptance
		case b.page == "campaigns": // covered by TestCampaignExamples in appliance/test/acceptance
		case b.page == "clients": // covered by TestClients in appliance/test/acceptance
		case b.page == "tutorial": // covered by TestTutorialBuildsExampleApplication
		case b.page == "README" && b.section == "Try it": // covered by TestReadmeExampleWorks and by CI
		case b.page == "testing": // covered by TestTestingGuideWorks
		case b.page == "outbox": // covered by TestOutboxSendsOnlyCommittedRows in appliance/test/acceptance
		case b.page == "containers": // covered by TestContainerInstructionsWork
		case b.page == "whatsapp", b.page == "sms": // covered by TestWhatsAppAndSMSGuide
		case b.page == "presets": // covered by TestGeneratedPresetsPage in sink/channel/gateway
		case b.page == "sql": // covered by TestStableColumnsMatchDatabase in appliance/test/acceptance
		case b.section == "Provider settings and reply URLs":
			// Covered by TestLeakedKeyProcedureEndsAccessThroughProviderSettings.
		case b.section == "Leaked portal link":
			// Covered by TestPortalLinkGrantsNoMoreAccessThanKeyThatSignedIt.
		case b.section == "Reading a profile": // covered by TestProfilingCommandsInManual
		case b.page == "contributing": // needs no test: the page has only style examples and development commands
		case b.language == "haproxy", b.language == "nginx":
			// These blocks are configuration files for HAProxy and nginx. Tests in
			// appliance/test/acceptance, such as TestRestartBehindLoadBalancerDropsNoRequests, run
			// real proxies with these files.
		case b.language != "sh":
			untested = append(untested, b.page+", "+b.section+": file "+strings.SplitN(b.text, "\n", 2)[0])
		default:
			for _, line := range b.commands() {
				if testedElsewhere[line] == "" {
					untested = append(untested, b.page+", "+b.section+": "+line)
				}
			}
		}
	}
	for command, page := range m.inlineCommands {
		if testedElsewhere[command] == "" && !strings.Contains(history, command) {
			untested = append(untested, page+": "+command)
		}
	}
	return untested
}
