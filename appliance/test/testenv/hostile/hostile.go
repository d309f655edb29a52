// Package hostile tests parsers of untrusted input against algorithmic complexity attacks.
package hostile

import (
	"fmt"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"
)

// pathologicalInputs returns MIME and JSON inputs of about n bytes each, keyed by name. They are
// deeply nested, highly repetitive, very long or unterminated, so a naive parser may need
// superlinear time for them.
func pathologicalInputs(n int) map[string]string {
	repeat := func(text string) string { return strings.Repeat(text, n/len(text)) }
	nestDeeply := func(opener, inside, closer string) string {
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
		"nested parts":      parts.String(),
		"same boundaries":   multipartHeader + repeat("--a\r\n"+multipartHeader),
		"many parts":        multipartHeader + repeat("--a\r\n\r\n\r\n"),
		"many reports":      multipartHeader + repeat("--a\r\n"+report+"\r\n"),
		"many recipients":   report + repeat("\r\nAction: failed\r\nFinal-Recipient: x;a@b.example\r\n"),
		"many headers":      repeat("a:\r\n") + "\r\n",
		"long header":       "Subject:" + repeat("\r\n =?utf-8?q?=41?=") + "\r\n\r\n",
		"encoded boundary":  `Content-Type: multipart/x; boundary="` + repeat("=?utf-8?b?") + "\"\r\n\r\n",
		"many parameters":   "Content-Type: multipart/x" + repeat(";a*0=b") + "\r\n\r\n",
		"boundary prefixes": multipartHeader + "--a\r\n\r\n" + repeat("\r\n--") + "\r\n--a--",
		"base64": "Content-Type: message/rfc822\r\nContent-Transfer-Encoding: base64\r\n\r\n" +
			repeat("YTo\r\n"),
		"quoted-printable": "Content-Type: message/rfc822\r\nContent-Transfer-Encoding: quoted-printable\r\n\r\n" +
			repeat("=\r\n"),
		"long diagnostic":    report + "Diagnostic-Code:" + repeat(" 5.1.") + "\r\n\r\n",
		"long address":       report + "Final-Recipient: x;" + repeat("a@") + "b.example\r\n\r\n",
		"comments":           report + "Final-Recipient: x;" + repeat("(") + "\r\n\r\n",
		"international name": report + "Final-Recipient: x;a@" + repeat("üä.") + "\r\n\r\n",
		"nested arrays":      nestDeeply("[", "", "]"),
		"nested objects":     nestDeeply(`{"entry":`, "0", "}"),
		"unclosed objects":   repeat(`{"a":`),
		"many keys":          "{" + names.String() + `"a":0}`,
		"duplicate keys":     "{" + repeat(`"a":0,`) + `"a":0}`,
		"escapes":            `{"object":"` + repeat(`\u00e4`) + `"}`,
		"long number":        `{"a":` + repeat("9") + "}",
		"spaces":             repeat(" ") + "{}",
		"statuses": `{"object":"whatsapp_business_account","entry":[{"changes":[{"value":{"statuses":[` +
			repeat(`{"id":"a","status":"failed"},`) + `{}]}}]}]}`,
		"changes": `{"object":"whatsapp_business_account","entry":[{"changes":[` + repeat(`{"value":{}},`) + `{}]}]}`,
	}
}

const (
	hostileInputSize = 512 << 10
	// Ten times what the slowest of the linear-time parsers needs.
	maxTimePerByte       = 4 * time.Microsecond
	timingNoiseThreshold = 50 * time.Millisecond
)

// CheckLinearTime feeds pathological strings to the parse function, and checks that its CPU time
// grows at most linearly with the input size. wrapInput embeds each string in a complete input, at
// a position that an attacker controls. If wrapInput is nil, the string is the whole input.
func CheckLinearTime(t *testing.T, wrapInput func(string) []byte, parse func([]byte)) {
	t.Helper()
	if wrapInput == nil {
		wrapInput = func(text string) []byte { return []byte(text) }
	}
	halfInputs := pathologicalInputs(hostileInputSize / 2)
	for name, text := range pathologicalInputs(hostileInputSize) {
		input, halfInput := wrapInput(text), wrapInput(halfInputs[name])
		var elapsed, halfInputElapsed time.Duration
		// Measure up to three times, because other processes can distort a measurement.
		for range 3 {
			if halfInputElapsed = measureParseCPUTime(parse,
				halfInput); halfInputElapsed > time.Duration(len(input))*maxTimePerByte {
				t.Fatalf("%s: %d bytes took %v", name, len(halfInput), halfInputElapsed)
			}
			elapsed = measureParseCPUTime(parse, input)
			if elapsed < timingNoiseThreshold ||
				elapsed < time.Duration(len(input))*maxTimePerByte && elapsed < 3*halfInputElapsed {
				elapsed = 0
				break
			}
		}
		if elapsed > 0 {
			t.Errorf("%s: %d bytes took %v, but half as many took %v",
				name, len(input), elapsed, halfInputElapsed)
		}
	}
}

// measureParseCPUTime returns the CPU time that parse spends on input. Unlike wall-clock time, CPU
// time is largely independent of the load on the machine.
func measureParseCPUTime(parse func([]byte), input []byte) time.Duration {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	threadCPUTime := func() time.Duration {
		const rusageThread = 1 // the Linux constant RUSAGE_THREAD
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
