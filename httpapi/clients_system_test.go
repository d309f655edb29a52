//go:build system

package httpapi

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

const nginxConfig = `master_process off; daemon off; pid DIR/pid; error_log DIR/errors; events {}
http {
	access_log off; client_max_body_size 0; client_body_temp_path DIR/body; proxy_temp_path DIR/proxy;
	fastcgi_temp_path DIR/f; uwsgi_temp_path DIR/u; scgi_temp_path DIR/s;
	server { listen BUFFERED; location / { proxy_pass http://ADDR; } }
	server { listen STREAMED; location / { proxy_pass http://ADDR; proxy_request_buffering off; proxy_http_version 1.1; } }
}`

// startNginx starts nginx as a reverse proxy for addr. It returns the addresses of two virtual
// servers: one with the default request buffering, and one that streams requests.
func startNginx(t *testing.T, addr string) (bufferingAddr, streamingAddr string) {
	t.Helper()
	dir := t.TempDir()
	var ports [2]string
	for i := range ports {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		ports[i] = l.Addr().String()
		l.Close()
	}
	config := strings.NewReplacer("DIR", dir, "ADDR", addr, "BUFFERED", ports[0], "STREAMED", ports[1]).
		Replace(nginxConfig)
	if err := os.WriteFile(filepath.Join(dir, "conf"), []byte(config), 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(testenv.RequireProgram(t, "nginx"), "-c", filepath.Join(dir, "conf"), "-e",
		filepath.Join(dir, "errors"))
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	if err := cmd.Start(); err != nil {
		t.Fatalf("start nginx: %v", err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Signal(os.Interrupt)
		_ = cmd.Wait()
		if t.Failed() {
			log, _ := os.ReadFile(filepath.Join(dir, "errors"))
			t.Logf("nginx: %s%s", &stderr, log)
		}
	})
	eventually(t, "nginx listens", func() bool {
		conn, err := net.Dial("tcp", ports[1])
		if err == nil {
			conn.Close()
		}
		return err == nil
	})
	return ports[0], ports[1]
}

// Some clients and proxies send a whole batch before they read the response. They must still get
// the result of every line, no matter how long the batch is.
func TestLargeBatchWorksWithRealClientsAndProxies(t *testing.T) {
	t.Parallel()
	testenv.RequireProgram(t, "curl")
	importErr := exec.Command(testenv.RequireProgram(t, "python3"), "-c", "import requests").Run()
	testenv.Require(t, importErr == nil, "python3-requests is not installed")
	// The batch is large enough to provoke a deadlock. Every line is rejected, and each rejection
	// produces a long result. With a client that reads nothing until it has finished sending, the
	// results would fill the socket buffers while the client is still sending.
	const lines = 80_000
	line := `{"channel":"archive","body":"` + strings.Repeat("x", 100) + `","unknown":1}` + "\n"
	var appended atomic.Int64
	f := newFixture(t, func(c *Config) { c.WAL = countingWAL{&appended}; c.Logger = slog.New(slog.DiscardHandler) })
	// The clients in this test send the whole batch before they read any results. Normally the
	// server starts its response once a client pauses. Prevent that by making the required pause
	// very long.
	f.intake.batchSilenceThreshold = time.Hour
	addr := f.serve(t)
	bufferingProxy, streamingProxy := startNginx(t, addr)
	file := filepath.Join(t.TempDir(), "batch")
	if err := os.WriteFile(file, []byte(strings.Repeat(line, lines-1)+validMessage), 0o600); err != nil {
		t.Fatal(err)
	}
	const pythonScript = `
import requests, sys
r = requests.post(sys.argv[1], data=open(sys.argv[2], "rb").read(), headers={"Authorization": "Bearer " + sys.argv[3], "Content-Type": "application/x-ndjson"}, timeout=120)
r.raise_for_status()
sys.stdout.buffer.write(r.content)`
	for name, test := range map[string]struct {
		addr    string
		command []string
	}{
		"requests":              {addr, []string{"python3", "-c", pythonScript, "URL", file, validAPIKey}},
		"requests behind nginx": {bufferingProxy, []string{"python3", "-c", pythonScript, "URL", file, validAPIKey}},
		"curl behind nginx without buffering": {streamingProxy,
			[]string{"curl", "-sS", "--fail", "-T", file, "-X", "POST",
				"-H", "Authorization: Bearer " + validAPIKey, "-H", "Content-Type: application/x-ndjson", "URL"}},
	} {
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
			defer cancel()
			for i := range test.command {
				test.command[i] = strings.Replace(test.command[i], "URL", "http://"+test.addr+"/v1/messages/batch", 1)
			}
			var stderr bytes.Buffer
			cmd := exec.CommandContext(ctx, test.command[0], test.command[1:]...)
			cmd.Stderr = &stderr
			out, err := cmd.Output()
			lastResultPrefix := fmt.Sprintf(`{"index":%d,"id":`, lines-1)
			if got := bytes.Count(out, []byte("\n")); err != nil || got != lines ||
				!bytes.Contains(out, []byte(lastResultPrefix)) {
				t.Errorf("got %d results for %d lines, error %v: %s", got, lines, err, &stderr)
			}
		})
	}
	eventually(t, "the disk spill is empty", func() bool { return f.intake.bodyBudget.SpillSpace.Size() == 0 })
}
