//go:build system

package api

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
)

// TestSchedulingExamples runs the commands in scheduling.md, and then reuses the canceled message's
// idempotency key, as that page warns against.
func TestSchedulingExamples(t *testing.T) {
	t.Parallel()
	testenv.RequireProgram(t, "curl")
	page, err := os.ReadFile("../../../../packaging/doc/scheduling.md")
	must(t, "read the page", err)
	blocks := regexp.MustCompile("(?s)```bash\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	if len(blocks) != 3 {
		t.Fatalf("the page has %d examples, want 3", len(blocks))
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

	berlin, err := time.LoadLocation("Europe/Berlin")
	must(t, "load the time zone", err)
	morning := func(days int) func(time.Time) time.Time {
		return func(now time.Time) time.Time {
			year, month, day := now.In(berlin).Date()
			return time.Date(year, month, day+days, 8, 0, 0, 0, berlin)
		}
	}
	atOnce := func(now time.Time) time.Time { return now.Truncate(time.Second) }
	for hour, sendAt := range map[string]func(now time.Time) time.Time{
		"00": morning(0), "07": morning(0), "08": atOnce, "20": atOnce, "21": morning(1), "23": morning(1),
	} {
		script := strings.NewReplacer("date +%H", "echo "+hour, "parcel-4711", hour).Replace(blocks[2][1])
		earliest := sendAt(time.Now())
		out := run(script+`echo -n "send_at=$SEND_AT"`, `"status":"accepted"`)
		_, text, _ := strings.Cut(out, "send_at=")
		got, err := time.Parse(time.RFC3339, text)
		if err != nil || got.Before(earliest) || got.After(sendAt(time.Now())) {
			t.Errorf("quiet hours: at %s:00, send_at is %s, want %s", hour, text, earliest)
		}
	}
}
