package api

import (
	"bytes"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// dataStoringRequest is an API request that makes the node store data. body returns the body of the
// ith request.
type dataStoringRequest struct {
	method, path, contentType string
	body                      func(i int) string
}

// requestsThatStoreData returns every kind of request that stores data. bytesPerDay is the daily
// storage quota in bytes. The size of the largest request bodies is derived from bytesPerDay.
func requestsThatStoreData(bytesPerDay int) map[string]dataStoringRequest {
	const json = "application/json"
	message := func(int) string {
		return fmt.Sprintf(`{"channel":"archive","body":%q}`, acceptance.RandomLowercase(bytesPerDay/25))
	}
	return map[string]dataStoringRequest{
		"messages": {"POST", "/v1/messages", json, message},
		"batches": {"POST", "/v1/messages/batch", "application/x-ndjson", func(i int) string {
			return strings.Repeat(message(i)+"\n", 3)
		}},
		"metadata": {"POST", "/v1/messages", json, func(int) string {
			return fmt.Sprintf(`{"channel":"archive","body":"x","metadata":{%q:%q}}`,
				acceptance.RandomLowercase(64), acceptance.RandomLowercase(512))
		}},
		"lists": {"PUT", "/v1/suppressions", "text/csv", func(int) string {
			var csvBody strings.Builder
			for range bytesPerDay / 1000 {
				fmt.Fprintf(&csvBody, "%s@%s.%s.example\n",
					acceptance.RandomLowercase(60), acceptance.RandomLowercase(60), acceptance.RandomLowercase(60))
			}
			return csvBody.String()
		}},
		"addresses": {"PUT", "/v1/suppressions/ADDRESS", json, func(int) string { return "{}" }},
		"endpoints": {"PATCH", "/v1/endpoints/ENDPOINT", json, func(i int) string {
			return fmt.Sprintf(`{"headers":{"X-A":%q}}`, acceptance.RandomLowercase(4000))
		}},
		"keys": {"POST", "/v1/keys/rotate", json, func(int) string { return "" }},
	}
}

// For each kind of request that stores data, an account keeps sending that request until it is
// rejected. The rejection must come before the account has stored much more than its plan allows,
// and must name the exhausted quota. Another account's messages must still be accepted.
func TestNoAccountCanFillDisk(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		// A configuration file cannot set a daily byte quota below 4 MiB, because even the largest
		// message must fit in the quota. Using up 4 MiB would take thousands of small requests. The
		// test therefore bypasses the configuration file and sets a smaller quota. Only soak runs
		// use a quota above 4 MiB.
		bytesPerDay := testenv.IterationCount(256<<10, 5<<20)
		n := appliancetest.Start(t, acceptance.WithSmallPlan(time.Minute, account.Plan{
			RequestsPerMinute: 1_000_000, Burst: 100_000, MaxConcurrent: 1000, BytesPerDay: message.Size(bytesPerDay),
		}))
		c, dir := n.Admin, n.DataDir()
		send := func(key, method, path, contentType, body string) (code int, text string) {
			return n.Request(method, path, body, "Authorization", "Bearer "+key, "Content-Type", contentType)
		}
		bytesBefore := countNonzeroFileBytes(t, dir)
		for name, w := range requestsThatStoreData(bytesPerDay) {
			key, wasRejected := appliancetest.EnsureAccount(t, c, name, "small"), false
			code, text := send(key, "POST", "/v1/endpoints", "application/json", `{"url":"https://example.org/"}`)
			if code != http.StatusCreated {
				t.Fatalf("add an endpoint: %d %s", code, text)
			}
			endpoints, err := c.Endpoints(t.Context(), name)
			must(t, "list endpoints", err)
			for i := 0; !wasRejected; i++ {
				path := strings.NewReplacer("ADDRESS", acceptance.RandomLowercase(60)+"@example.org", "ENDPOINT",
					endpoints[0].ID).Replace(w.path)
				code, text := send(key, w.method, path, w.contentType, w.body(i))
				switch {
				case strings.Contains(text, `"violated-policies":["bytes"]`),
					code == http.StatusConflict && name == "keys":
					wasRejected = true
					t.Logf("%s: %d requests, then %d", name, i, code)
				case code >= 300 || i > bytesPerDay/1000:
					t.Fatalf("%s: request %d: got %d %s", name, i, code, text)
				}
			}
			const criticalMessageJSON = `{"channel":"archive","priority":"critical","body":"x"}`
			if code, text := send(n.APIKey, "POST", "/v1/messages", "application/json",
				criticalMessageJSON); code != http.StatusAccepted {
				t.Errorf("after all %s, another account gets %d %s", name, code, text)
			}
		}
		appliancetest.WaitUntilDrained(t, c)
		// Allow the data directory to grow by three times the storage quota. Stored data also takes
		// space in the WAL and in files that are not yet compacted.
		if growthBytes, maxGrowth := countNonzeroFileBytes(t, dir)-bytesBefore,
			int64(3*bytesPerDay*len(requestsThatStoreData(bytesPerDay))); growthBytes > maxGrowth {
			t.Errorf("the data directory has grown by %d KiB, want at most %d", growthBytes>>10, maxGrowth>>10)
		}
	})
}

// countNonzeroFileBytes returns how many bytes have been written to the files in dir. It skips
// blocks of zeros, which are space that Badger has preallocated for its log files but not used yet.
func countNonzeroFileBytes(t *testing.T, dir string) (size int64) {
	t.Helper()
	buffer, zeros := make([]byte, 64<<10), make([]byte, 64<<10)
	err := filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return nil // files may be deleted during the walk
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
	must(t, "walk "+dir, err)
	return size
}
