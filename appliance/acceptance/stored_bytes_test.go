package acceptance

import (
	"bytes"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// write is a way to have the appliance store something. Each of its bodies is another one.
type write struct {
	method, path, kind string
	body               func(i int) string
}

func random(n int) string {
	text := make([]byte, n)
	for i := range text {
		text[i] = 'a' + byte(rand.N(26))
	}
	return string(text)
}

// writes returns all ways to store something. The largest bodies are a fraction of perDay bytes.
func writes(perDay int) map[string]write {
	const json = "application/json"
	message := func(int) string { return fmt.Sprintf(`{"channel":"archive","body":%q}`, random(perDay/25)) }
	return map[string]write{
		"messages": {"POST", "/v1/messages", json, message},
		"batches": {"POST", "/v1/messages/batch", "application/x-ndjson", func(i int) string {
			return strings.Repeat(message(i)+"\n", 3)
		}},
		"metadata": {"POST", "/v1/messages", json, func(int) string {
			return fmt.Sprintf(`{"channel":"archive","body":"x","metadata":{%q:%q}}`, random(64), random(512))
		}},
		"lists": {"PUT", "/v1/suppressions", "text/csv", func(int) string {
			var list strings.Builder
			for range perDay / 1000 {
				fmt.Fprintf(&list, "%s@%s.%s.example\n", random(60), random(60), random(60))
			}
			return list.String()
		}},
		"addresses": {"PUT", "/v1/suppressions/ADDRESS", json, func(int) string { return "{}" }},
		"endpoints": {"PATCH", "/v1/endpoints/ENDPOINT", json, func(i int) string {
			return fmt.Sprintf(`{"headers":{"X-A":%q}}`, random(4000))
		}},
		"keys": {"POST", "/v1/keys", json, func(int) string { return "" }},
	}
}

// TestNobodyFillsTheDisk: whatever an account writes again and again, it is refused before it has stored much more than its plan
// allows, and is told what is used up. Another account's messages are accepted all the time.
func TestNobodyFillsTheDisk(t *testing.T) {
	simulate(t, func(t *testing.T) {
		// A configuration file may not allow less than 4 MiB, so that any single message fits. The
		// small writes would need thousands of requests for that much.
		perDay := testenv.Rounds(256<<10, 5<<20)
		n := appliancetest.Start(t, withLimits(time.Minute, account.Plan{
			RequestsPerMinute: 1_000_000, Burst: 100_000, Concurrent: 1000, BytesPerDay: message.Size(perDay),
		}))
		c, dir := n.Admin, n.DataDir()
		send := func(key, method, path, kind, body string) (code int, text string) {
			return n.Request(method, path, body, "Authorization", "Bearer "+key, "Content-Type", kind)
		}
		before := sizeOf(t, dir)
		for name, w := range writes(perDay) {
			key, ended := appliancetest.EnsureAccount(t, c, name, "small"), false
			code, text := send(key, "POST", "/v1/endpoints", "application/json", `{"url":"https://example.org/"}`)
			if code != http.StatusCreated {
				t.Fatalf("add an endpoint: %d %s", code, text)
			}
			list, err := c.Endpoints(t.Context(), name)
			must(t, "list endpoints", err)
			for i := 0; !ended; i++ {
				path := strings.NewReplacer("ADDRESS", random(60)+"@example.org", "ENDPOINT", list[0].ID).Replace(w.path)
				code, text := send(key, w.method, path, w.kind, w.body(i))
				switch {
				case strings.Contains(text, `"violated-policies":["bytes"]`), code == http.StatusConflict && name == "keys":
					ended = true
					t.Logf("%s: %d requests, then %d", name, i, code)
				case code >= 300 || i > perDay/1000:
					t.Fatalf("%s: request %d is answered with %d %s", name, i, code, text)
				}
			}
			const critical = `{"channel":"archive","priority":"critical","body":"x"}`
			if code, text := send(n.APIKey, "POST", "/v1/messages", "application/json", critical); code != http.StatusAccepted {
				t.Errorf("after all %s, another account gets %d %s", name, code, text)
			}
		}
		appliancetest.WaitUntilDrained(t, c)
		// What is stored was in the log before, and files that are merged later need room, too.
		if grown, most := sizeOf(t, dir)-before, int64(3*perDay*len(writes(perDay))); grown > most {
			t.Errorf("the data directory has grown by %d KiB, want at most %d", grown>>10, most>>10)
		}
	})
}

// sizeOf returns how many bytes have been written to the files in dir. It does not count blocks
// of zeros: Badger allocates its log files in advance, however little is stored.
func sizeOf(t *testing.T, dir string) (size int64) {
	t.Helper()
	buffer, zeros := make([]byte, 64<<10), make([]byte, 64<<10)
	err := filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return nil // files come and go
		}
		file, err := os.Open(path)
		if err != nil {
			return nil
		}
		defer file.Close()
		for err == nil {
			var n int
			if n, err = file.Read(buffer); !bytes.Equal(buffer[:n], zeros[:n]) {
				size += int64(n)
			}
		}
		return nil
	})
	must(t, "look at "+dir, err)
	return size
}
