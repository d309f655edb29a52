//go:build system

package api

import (
	"cmp"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
)

// TestTutorialBuildsExampleApplication does what a reader of tutorial.md does: it enters each sh
// block in a shell, appends each js block to the file that the text names, and waits for the output
// in each text block. The resulting files must equal those in packaging/example.
func TestTutorialBuildsExampleApplication(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"curl", "make", "node", "npm", "psql"} {
		testenv.RequireProgram(t, program)
	}
	db := pgtest.StartPostgres(t, pgtest.WithTCP())
	apiAddress := freeport.Address(t)
	_, appPort, _ := net.SplitHostPort(freeport.Address(t))
	_, customerPort, _ := net.SplitHostPort(freeport.Address(t))
	_, vendorPort, _ := net.SplitHostPort(freeport.Address(t))
	replacer := strings.NewReplacer(
		"127.0.0.1:8080", apiAddress,
		"3000", appPort,
		"4000", customerPort,
		"4100", vendorPort,
		"packaging/example/", "", // for copies that have these ports
		"postgres://USER:PASSWORD@HOST/DATABASE", db.TCPURL(db.Password()),
		"make run", "make --assume-old=build run",
	)
	read := func(path string) string {
		text, err := os.ReadFile(path)
		must(t, "read file", err)
		return replacer.Replace(string(text))
	}
	s := newTutorialSession(t,
		"FOREBAY_HTTP_LISTEN="+apiAddress, "FOREBAY_HTTP_OPS_LISTEN="+freeport.Address(t))
	for _, name := range []string{"forebay.yaml", "vendors.mjs", "meta-app.secret"} {
		text := read("../../../../packaging/example/" + name)
		must(t, "copy "+name, os.WriteFile(filepath.Join(s.checkout, name), []byte(text), 0o600))
	}

	blockPattern := regexp.MustCompile("(?s)(?:`([\\w-]+\\.js)`[^\n]*\n\n)?```(\\w*)\n(.*?)```")
	files := map[string]string{}
	for _, block := range blockPattern.FindAllStringSubmatch(read("../../../../packaging/doc/tutorial.md"), -1) {
		switch name, language, text := block[1], block[2], block[3]; language {
		case "sh":
			s.enter(text)
		case "text":
			s.awaitOutput(text)
		case "js":
			files[name] = strings.TrimPrefix(files[name]+"\n"+text, "\n")
			path := filepath.Join(s.checkout, "../northwind", name)
			must(t, "write "+name, os.WriteFile(path, []byte(files[name]), 0o600))
		default:
			t.Fatalf("the test cannot follow this block:\n%s", block[0])
		}
	}

	for _, name := range []string{"app.js", "customer.js", "record-payment.js"} {
		if files[name] != read("../../../../packaging/example/"+name) {
			t.Errorf("packaging/example/%s differs from the tutorial's:\n%s", name, files[name])
		}
	}
	for _, receiver := range []string{appPort + "/callbacks", customerPort} {
		s.enter(`curl -sS -o /dev/null -w 'unsigned: %{http_code}\n' -d '{"data": {}}' ` +
			"-H 'Content-Type: application/json' http://127.0.0.1:" + receiver)
		s.awaitOutput("unsigned: 401")
	}

	// Another account has an invoice with the same number.
	s.enter("node record-payment.js nw-other 4711 990; echo second payment: $?")
	s.awaitOutput("second payment: 0")

	s.enter("node --env-file=.env --input-type=module -e '" + printFallbacks + "'")
	s.awaitOutput("SMS: canceled sent canceled sent")
}

func TestSettingsThatTheTutorialSaysToCopyAreValid(t *testing.T) {
	page, err := os.ReadFile("../../../../packaging/doc/tutorial.md")
	must(t, "read the tutorial", err)
	example, err := os.ReadFile("../../../../packaging/example/forebay.yaml")
	must(t, "read the example", err)
	sections := regexp.MustCompile(`(?m)^(portal|rate_limiting):\n( .*\n)+`)
	settings := strings.Join(sections.FindAllString(string(example), -1), "")
	if line := regexp.MustCompile("leave out the line `(.+?)`").FindSubmatch(page); line != nil {
		settings = strings.Replace(settings, string(line[1]), "", 1)
	}
	_, _, err = config.Files{Path: appliancetest.NewConfigFile(t, settings).Path}.LoadWithoutSecrets()
	must(t, "load the settings", err)
}

// TestReadmeExampleWorks enters the README's commands as they are written. Only the port differs.
func TestReadmeExampleWorks(t *testing.T) {
	t.Parallel()
	testenv.RequireProgram(t, "curl")
	testenv.RequireProgram(t, "make")
	page, err := os.ReadFile("../../../../README.md")
	must(t, "read the README", err)
	blocks := regexp.MustCompile("(?s)```\\w*\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	makeCommands := regexp.MustCompile(`^make run .*\nmake test .*\nmake install .*\n$`)
	if len(blocks) != 3 || !makeCommands.MatchString(blocks[0][1]) {
		t.Fatalf("got the blocks %q, want three make commands, two requests and their output", blocks)
	}
	address := freeport.Address(t)
	request, output := strings.ReplaceAll(blocks[1][1], "127.0.0.1:8080", address), blocks[2][1]
	s := newTutorialSession(t, "FOREBAY_HTTP_LISTEN="+address, "FOREBAY_HTTP_OPS_LISTEN="+freeport.Address(t))
	for range 2 { // the second start follows a kill -9
		s.enter("# Terminal 1\nmake --assume-old=build run")
		s.awaitOutput("Press Ctrl-C to stop.")
		s.enter(request)
		s.awaitOutput(output)
	}
	s.enter(strings.ReplaceAll(request, "demo.hello", "demo.retry"))
	s.awaitOutput("responded 500\nresponded 200 to the retry")
	s.enter(strings.ReplaceAll(request, "demo.hello", "invoice.paid"))
	s.awaitOutput("webhook received: invoice.paid")
}

func TestTestingGuideWorks(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../../../packaging/doc/testing.md")
	must(t, "read the guide", err)
	api, ops := freeport.Address(t), freeport.Address(t)
	text := strings.NewReplacer("127.0.0.1:8080", api, "127.0.0.1:8490", ops).Replace(string(page))
	s := newTutorialSession(t, "FOREBAY_HTTP_LISTEN="+api, "FOREBAY_HTTP_OPS_LISTEN="+ops)
	s.env = append(s.env, "PATH="+s.checkout+"/bin:"+os.Getenv("PATH"))
	for _, block := range regexp.MustCompile("(?s)```(\\w*)\n(.*?)```").FindAllStringSubmatch(text, -1) {
		if block[1] == "sh" {
			s.enter(block[2])
		} else {
			s.awaitOutput(block[2])
		}
	}
}

// printFallbacks prints the status of the SMS of each of the tutorial's reminders.
const printFallbacks = `
import { setTimeout } from "node:timers/promises";
import { Forebay } from "forebay";

const ann = new Forebay().account("nw-438c4c7afe600cdf1e455c369bec76dc");
async function statusOf(invoice) {
  const { value } = await ann.messages.list({ channel: "sms", client_ref: "reminder-" + invoice }).next();
  return ["queued", "sending"].includes(value.status) ? setTimeout(100, invoice).then(statusOf) : value.status;
}
console.log("SMS:", ...(await Promise.all([41, 42, 43, 44].map(statusOf))));
`

// tutorialSession stands in for the reader's terminals, which all write to one transcript.
type tutorialSession struct {
	t          *testing.T
	checkout   string
	env        []string
	terminals  map[string]*terminal // by the comment that names the terminal
	transcript *os.File
	// commandStart is the offset in the transcript at which the latest commands were entered.
	commandStart int
}

// terminal is a running shell.
type terminal struct {
	stdin io.Writer
	kill  func() // kills the shell and its children, and waits until they have exited
}

// newTutorialSession creates a checkout that consists of links to the real one and to the binary
// under test, so that the tutorial's commands leave nothing behind in the repository.
func newTutorialSession(t *testing.T, env ...string) *tutorialSession {
	dir := t.TempDir()
	s := &tutorialSession{t: t, checkout: dir + "/src", env: env, terminals: map[string]*terminal{}}
	root, err := filepath.Abs("../../../..")
	must(t, "find the repository", err)
	must(t, "create the checkout", os.MkdirAll(s.checkout+"/bin", 0o700))
	for name, target := range map[string]string{
		"Makefile":    root + "/Makefile",
		"packaging":   root + "/packaging",
		"bin/forebay": appliancetest.BinaryPath(t),
	} {
		must(t, "link "+name, os.Symlink(target, filepath.Join(s.checkout, name)))
	}
	s.transcript, err = os.Create(dir + "/transcript")
	must(t, "create the transcript", err)
	t.Cleanup(func() {
		t.Logf("output of all terminals:\n%s", s.output())
		s.transcript.Close()
	})
	return s
}

func (s *tutorialSession) output() string {
	text, err := os.ReadFile(s.transcript.Name())
	must(s.t, "read the transcript", err)
	return string(text)
}

func (s *tutorialSession) openTerminal() *terminal {
	shell := exec.Command("bash", "-e")
	shell.Dir, shell.Env = s.checkout, append(os.Environ(), s.env...)
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	// For a writer that is not a file, exec creates a pipe. Wait then returns only after the shell's
	// children have closed that pipe too.
	shell.Stdout = io.MultiWriter(s.transcript)
	shell.Stderr = shell.Stdout
	stdin, err := shell.StdinPipe()
	must(s.t, "connect to the shell", err)
	must(s.t, "start the shell", shell.Start())
	fmt.Fprintln(stdin, `trap 'echo "command failed: $BASH_COMMAND"' ERR`)
	kill := sync.OnceFunc(func() {
		_ = syscall.Kill(-shell.Process.Pid, syscall.SIGKILL)
		_ = shell.Wait()
	})
	s.t.Cleanup(kill)
	return &terminal{stdin: stdin, kill: kill}
}

// enter runs a block of commands. A block that starts with "# Terminal N" replaces the server that
// runs in that terminal. Any other block runs to completion in terminal 3.
func (s *tutorialSession) enter(commands string) {
	s.t.Helper()
	serverTerminal := regexp.MustCompile(`^# Terminal \d`).FindString(commands)
	if running := s.terminals[serverTerminal]; running != nil {
		running.kill()
		delete(s.terminals, serverTerminal)
	}
	name := cmp.Or(serverTerminal, "# Terminal 3")
	if s.terminals[name] == nil {
		s.terminals[name] = s.openTerminal()
	}
	s.commandStart = len(s.output())
	_, err := fmt.Fprintf(s.terminals[name].stdin, "{\n%s\n} </dev/null; echo '(finished)'\n", commands)
	must(s.t, "enter commands", err)
	if serverTerminal == "" {
		s.awaitOutput("(finished)")
	}
}

// awaitOutput waits until each of the lines has been printed since the latest commands were
// entered. In a line, "…" matches any text.
func (s *tutorialSession) awaitOutput(lines string) {
	s.t.Helper()
	for line := range strings.Lines(lines) {
		line = strings.TrimSpace(line)
		pattern := regexp.MustCompile(strings.ReplaceAll(regexp.QuoteMeta(line), "…", ".+"))
		appliancetest.Eventually(s.t, 5*time.Minute, "a terminal prints "+line, func() bool {
			output := s.output()[s.commandStart:]
			if strings.Contains(output, "command failed: ") {
				s.t.Fatalf("a command failed before %q was printed", line)
			}
			return pattern.MatchString(output)
		})
	}
}
