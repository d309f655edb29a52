//go:build system && linux

package wire

import (
	"bufio"
	"context"
	"io"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// Go's TLS client never starts a key update (RFC 8446 §4.6.3), so this test uses OpenSSL. In
// openssl-s_client(1), the command K updates the keys of both sides, and k only the client's.
func TestKeyUpdateFromOpenSSL(t *testing.T) {
	_, addr := startTLSServer(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "openssl", "s_client", "-tls1_3", "-connect", addr)
	stdin, _ := cmd.StdinPipe()
	stdout, _ := cmd.StdoutPipe()
	cmd.Stderr = cmd.Stdout
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { cancel(); _ = cmd.Wait() }()
	output := bufio.NewReader(stdout)
	for _, step := range []struct{ input, want string }{
		{fastRequest, "fast path"},
		{"K\n", "KEYUPDATE"}, {fastRequest, "fast path"},
		{"k\n", "KEYUPDATE"}, {fastRequest, "fast path"},
		{"K\n", "KEYUPDATE"}, {otherRequest, "net/http"},
	} {
		_, _ = io.WriteString(stdin, step.input)
		for got := ""; !strings.HasSuffix(got, step.want); {
			more, err := output.ReadString(step.want[len(step.want)-1])
			if got += more; err != nil {
				t.Fatalf("after %q: got %q, %v; want %q", step.input, got, err, step.want)
			}
		}
	}
}
