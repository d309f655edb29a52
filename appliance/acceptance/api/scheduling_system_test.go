//go:build system

package api

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"forebay/appliance/acceptance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv"
	"forebay/appliance/testenv/fakes"
)

// TestSchedulingExamples runs the commands in scheduling.md, and then reuses the canceled message's
// idempotency key, as that page warns against.
func TestSchedulingExamples(t *testing.T) {
	t.Parallel()
	testenv.RequireProgram(t, "curl")
	page, err := os.ReadFile("../../../packaging/doc/scheduling.md")
	must(t, "read the page", err)
	blocks := regexp.MustCompile("(?s)```bash\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	if len(blocks) != 2 {
		t.Fatalf("the page has %d examples, want 2", len(blocks))
	}
	relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay))
	run := func(script, want string) string {
		t.Helper()
		cmd := exec.CommandContext(t.Context(), "bash", "-c", script)
		cmd.Env = append(os.Environ(), "FOREBAY_URL="+n.URL, "FOREBAY_KEY="+n.APIKey)
		out, _ := cmd.CombinedOutput()
		if !strings.Contains(string(out), want) {
			t.Fatalf("%s\nprinted %s\nwant %s", script, out, want)
		}
		return string(out)
	}
	acceptedID := func(out string) string {
		t.Helper()
		match := regexp.MustCompile(`"id":"([^"]+)","status":"accepted"`).FindStringSubmatch(out)
		if match == nil {
			t.Fatalf("no message was accepted: %s", out)
		}
		return match[1]
	}

	out := run(blocks[0][1]+`echo "send_at=$SEND_AT"`, "send_at=")
	first := acceptedID(out)
	_, firstTime, _ := strings.Cut(out, "send_at=")
	n.WaitForStatus(first, "scheduled")
	second := acceptedID(run(blocks[1][1], `"canceled":1`))
	n.WaitForStatus(second, "scheduled")

	_, submit, _ := strings.Cut(blocks[0][1], "\n") // without the line that sets SEND_AT
	run("SEND_AT=$(date -u -d '+3 days' +%FT%TZ)\n"+submit, "idempotency_mismatch")
	run("SEND_AT="+firstTime+submit, `"id":"`+first+`","status":"accepted"`)
	n.WaitForStatus(first, "canceled")
}
