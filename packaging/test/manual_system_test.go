//go:build system || containers

package test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// A manual is what the README and the manual tell to type and to write into files.
type manual struct {
	blocks []*block
	named  map[string]string // commands in running text, up to their first argument, and the page
}

// A block stands between fences: of sh, commands; of yaml and ini, a file, whose
// name is its first line. Others, and json, show what is sent or answered.
type block struct {
	page, section, kind, text string
	followed                  bool
}

// elsewhere are the commands that this test does not run, with what does.
var elsewhere = map[string]string{
	"make run":                "TestServeDev, but for the build",
	"make test":               "CI",
	"go test ./sink/dispatch": "make test", "go test ./appliance/acceptance -run TestDelivery": "make test", "go test ./... -run Property08": "make test",
	// In appliance, with receivers that fail and with more nodes.
	"forebay endpoint enable":                         "TestEndpoints",
	"forebay endpoint set":                            "TestWebhookCommands",
	"forebay cluster add 6 10.0.0.6:7070":             "TestClusterMembersByCommand",
	"forebay cluster transfer":                        "TestClusterMembersByCommand",
	"forebay cluster remove":                          "TestClusterMembersByCommand",
	"forebay cluster remove 3":                        "TestClusterMembersByCommand",
	"forebay account delete":                          "TestAccountStopsAndEnds",
	"forebay plan set":                                "TestAccountStopsAndEnds",
	"forebay plan delete":                             "TestAPlanBelongsToNobody",
	"forebay outbox":                                  "TestOutboxSendsOnlyCommittedRows",
	"forebay provider list":                           "TestProviderFallbackAndAccess",
	"forebay provider test":                           "TestProviderFallbackAndAccess",
	"forebay provider test sms":                       "TestProviderExamplesInManual",
	"forebay erase":                                   "TestAccountStopsAndEnds",
	"forebay erase --to ann@example.org":              "TestAccountStopsAndEnds",
	"forebay export --to ann@example.org > ann.jsonl": "TestAccountStopsAndEnds",
	"forebay usage":                                   "the commands' own tests",
	// The three steps by which a certificate authority is replaced.
	"forebay cluster certs --dir new-certs 1 2 3":  "TestClusterSimulationOfRareFaults",
	"cat certs/ca.pem new-certs/ca.pem > both.pem": "TestClusterSimulationOfRareFaults",
	"forebay account list":                         "the commands' own tests",
	"forebay token list":                           "the commands' own tests",
	"forebay key list":                             "the commands' own tests",
	"forebay key list acme":                        "the commands' own tests",
	"forebay message follow":                       "the commands' own tests",
	// Replacing a machine has the steps of a lost quorum, which are followed there.
	"sudo systemctl stop 'forebay*'":          "emergency, The cluster has lost its quorum",
	"sudo -u forebay forebay cluster recover": "emergency, The cluster has lost its quorum",
	"sudo systemctl start forebay":            "emergency, The cluster has lost its quorum",
	"forebay message resend":                  "TestRequeueCommand",
	"forebay message release":                 "TestRestoredStoreHolds",
}

// inText finds commands in running text.
var inText = regexp.MustCompile("`(?:bin/)?(forebay(?: [a-z]+)+)[ `]")

func readManual(t *testing.T) *manual {
	t.Helper()
	pages, err := filepath.Glob("../doc/*.md")
	must(t, "find the manual", err)
	m := &manual{named: map[string]string{}}
	for _, path := range append(pages, "../../README.md") {
		text, err := os.ReadFile(path)
		must(t, "read the manual", err)
		m.read(strings.TrimSuffix(filepath.Base(path), ".md"), string(text))
	}
	if len(m.blocks) < 20 {
		t.Fatalf("%d blocks found in the manual", len(m.blocks))
	}
	return m
}

func (m *manual) read(page, text string) {
	section := ""
	var b *block
	for line := range strings.Lines(text) {
		fence, fenced := strings.CutPrefix(line, "```")
		switch {
		case fenced && b == nil:
			b = &block{page: page, section: section, kind: strings.TrimSpace(fence)}
		case fenced:
			if b.kind != "" && b.kind != "json" {
				m.blocks = append(m.blocks, b)
			}
			b = nil
		case b != nil:
			b.text += line
		default:
			if strings.HasPrefix(line, "#") {
				section = strings.TrimSpace(strings.TrimLeft(line, "#"))
			}
			for _, command := range inText.FindAllStringSubmatch(line, -1) {
				m.named[command[1]] = page
			}
		}
	}
}

// commands are those of a block, without what they say of themselves.
func (b *block) commands() (lines []string) {
	for line := range strings.Lines(strings.ReplaceAll(b.text, "\\\n", "")) {
		if line, _, _ = strings.Cut(strings.TrimSpace(line), "  #"); line != "" {
			lines = append(lines, strings.TrimSpace(line))
		}
	}
	return lines
}

// follow does what a section says, block by block, with other words for those that
// stand for something, in pairs as of strings.NewReplacer. It returns what was said.
func (m *machine) follow(page, section string, replace ...string) string {
	m.t.Helper()
	var said []string
	for _, b := range m.manual.blocks {
		if b.page != page || b.section != section {
			continue
		}
		text := strings.NewReplacer(replace...).Replace(b.text)
		if b.kind == "sh" {
			said = append(said, m.run("set -e; cd /root\n"+text))
		} else {
			m.write(text)
		}
		b.followed = true
	}
	if said == nil {
		m.t.Fatalf("the manual's page %s tells nothing to do under %q", page, section)
	}
	return strings.Join(said, "\n")
}

// write makes the file that a block shows.
func (m *machine) write(text string) {
	m.t.Helper()
	path := regexp.MustCompile(`^# (/\S+)`).FindStringSubmatch(text)
	if path == nil {
		m.t.Fatalf("the file of this block has no name:\n%s", text)
	}
	must(m.t, "make the directory of "+path[1], os.MkdirAll(filepath.Dir(m.root+path[1]), 0o755))
	must(m.t, "write "+path[1], os.WriteFile(m.root+path[1], []byte(text), 0o644))
}

// left are the commands and files of the manual that nobody has tried; typed is all
// that was run.
func (m *manual) left(typed string) (left []string) {
	for _, b := range m.blocks {
		switch {
		case b.followed, b.page == "sending": // TestSendingExamples, in appliance
		case b.page == "outbox": // TestOutboxSendsOnlyCommittedRows, in appliance
		case b.page == "containers": // TestContainers
		case b.page == "contributing": // examples of style, which nobody runs
		case b.kind == "haproxy", b.kind == "nginx": // TestRestartBehindLoadBalancerDropsNoRequests, in appliance
		case b.kind != "sh":
			left = append(left, b.page+", "+b.section+": the file "+strings.SplitN(b.text, "\n", 2)[0])
		default:
			for _, line := range b.commands() {
				if elsewhere[line] == "" {
					left = append(left, b.page+", "+b.section+": "+line)
				}
			}
		}
	}
	for command, page := range m.named {
		if elsewhere[command] == "" && !strings.Contains(typed, command) {
			left = append(left, page+": "+command)
		}
	}
	return left
}
