// Package hostile has what strangers may send to keep a parser busy, for tests.
package hostile

import (
	"fmt"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"
)

// pathologicalInputs returns texts of about n bytes whose parsing may cost far more than their length: what is
// nested, repeated, continued for long, or never ends.
func pathologicalInputs(n int) map[string]string {
	repeat := func(text string) string { return strings.Repeat(text, n/len(text)) }
	nested := func(opener, inside, closer string) string {
		levels := n / (len(opener) + len(closer))
		return strings.Repeat(opener, levels) + inside + strings.Repeat(closer, levels)
	}
	var parts, names strings.Builder
	parts.WriteString("Content-Type:multipart/x;boundary=0\r\n\r\n")
	for i := 0; parts.Len() < n; i++ {
		fmt.Fprintf(&parts, "--%x\r\nContent-Type:multipart/x;boundary=%x\r\n\r\n", i, i+1)
	}
	for i := 0; names.Len() < n; i++ {
		fmt.Fprintf(&names, `"%x":0,`, i)
	}
	const report = "Content-Type: message/delivery-status\r\n\r\nAction: failed\r\n"
	const multipartHeader = "Content-Type: multipart/x; boundary=a\r\n\r\n"
	return map[string]string{
		"nested parts":       parts.String(),
		"equal boundaries":   multipartHeader + repeat("--a\r\n"+multipartHeader),
		"many parts":         multipartHeader + repeat("--a\r\n\r\n\r\n"),
		"many reports":       multipartHeader + repeat("--a\r\n"+report+"\r\n"),
		"many recipients":    report + repeat("\r\nAction: failed\r\nFinal-Recipient: x;a@b.example\r\n"),
		"many headers":       repeat("a:\r\n") + "\r\n",
		"long header":        "Subject:" + repeat("\r\n =?utf-8?q?=41?=") + "\r\n\r\n",
		"encoded boundary":   `Content-Type: multipart/x; boundary="` + repeat("=?utf-8?b?") + "\"\r\n\r\n",
		"many parameters":    "Content-Type: multipart/x" + repeat(";a*0=b") + "\r\n\r\n",
		"almost a boundary":  multipartHeader + "--a\r\n\r\n" + repeat("\r\n--") + "\r\n--a--",
		"base64":             "Content-Type: message/rfc822\r\nContent-Transfer-Encoding: base64\r\n\r\n" + repeat("YTo\r\n"),
		"quoted-printable":   "Content-Type: message/rfc822\r\nContent-Transfer-Encoding: quoted-printable\r\n\r\n" + repeat("=\r\n"),
		"long diagnostic":    report + "Diagnostic-Code:" + repeat(" 5.1.") + "\r\n\r\n",
		"long address":       report + "Final-Recipient: x;" + repeat("a@") + "b.example\r\n\r\n",
		"comments":           report + "Final-Recipient: x;" + repeat("(") + "\r\n\r\n",
		"international name": report + "Final-Recipient: x;a@" + repeat("üä.") + "\r\n\r\n",
		"nested lists":       nested("[", "", "]"),
		"nested objects":     nested(`{"entry":`, "0", "}"),
		"open objects":       repeat(`{"a":`),
		"many names":         "{" + names.String() + `"a":0}`,
		"equal names":        "{" + repeat(`"a":0,`) + `"a":0}`,
		"escapes":            `{"object":"` + repeat(`\u00e4`) + `"}`,
		"long number":        `{"a":` + repeat("9") + "}",
		"spaces":             repeat(" ") + "{}",
		"statuses": `{"object":"whatsapp_business_account","entry":[{"changes":[{"value":{"statuses":[` +
			repeat(`{"id":"a","status":"failed"},`) + `{}]}}]}]}`,
		"changes": `{"object":"whatsapp_business_account","entry":[{"changes":[` + repeat(`{"value":{}},`) + `{}]}]}`,
	}
}

const (
	inputSize      = 512 << 10
	maxTimePerByte = 4 * time.Microsecond // ten times what the slowest takes that only looks at each byte a few times
	noiseThreshold = 50 * time.Millisecond
)

// CheckLinearTime checks that the time a parser takes grows with the length of its input, and no faster,
// whatever a stranger sends. wrap puts a text where a stranger's words are in the parser's input;
// nil means that it is all of the input.
func CheckLinearTime(t *testing.T, wrap func(string) []byte, parse func([]byte)) {
	t.Helper()
	if wrap == nil {
		wrap = func(text string) []byte { return []byte(text) }
	}
	halfInputs := pathologicalInputs(inputSize / 2)
	for name, text := range pathologicalInputs(inputSize) {
		input, halfInput := wrap(text), wrap(halfInputs[name])
		var took, halfTook time.Duration
		for range 3 { // others may have disturbed it
			if halfTook = cpuTime(parse, halfInput); halfTook > time.Duration(len(input))*maxTimePerByte {
				t.Fatalf("%s: %d bytes took %v", name, len(halfInput), halfTook)
			}
			took = cpuTime(parse, input)
			if took < noiseThreshold || took < time.Duration(len(input))*maxTimePerByte && took < 3*halfTook {
				took = 0
				break
			}
		}
		if took > 0 {
			t.Errorf("%s: %d bytes took %v, and half of them %v", name, len(input), took, halfTook)
		}
	}
}

// cpuTime returns how long a processor was busy with an input. Unlike time, it does not
// depend on what else runs.
func cpuTime(parse func([]byte), input []byte) time.Duration {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	threadCPUTime := func() time.Duration {
		const rusageThread = 1 // RUSAGE_THREAD
		var u syscall.Rusage
		if err := syscall.Getrusage(rusageThread, &u); err != nil {
			panic(err)
		}
		return time.Duration(u.Utime.Nano() + u.Stime.Nano())
	}
	start := threadCPUTime()
	parse(input)
	return threadCPUTime() - start
}
