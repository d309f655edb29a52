package httpapi

import (
	"fmt"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/wal"
	"forebay/wal/message"
)

// Many clients retry requests that another node has accepted. The database can run only a few
// lookups at once, so each client gets its original ID only if the requests share those lookups.
func TestBurstOfRetriesGetsOriginalIDs(t *testing.T) {
	t.Run("single", func(t *testing.T) {
		runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
			checkBurstOfRetries(t, func(f *fixture, key string) string {
				rec := f.do("POST", "/v1/messages", validMessage, "Idempotency-Key", key)
				return rec.Body.String()
			})
		})
	})
	for name, query := range map[string]string{"batch": "", "ordered batch": "?ordered=true"} {
		t.Run(name, func(t *testing.T) {
			runOnNetHTTP(t, func(t *testing.T) {
				checkBurstOfRetries(t, func(f *fixture, key string) string {
					line := `{"channel":"archive","body":"x","idempotency_key":"` + key + `"}`
					return f.do("POST", "/v1/messages/batch"+query, line,
						"Content-Type", mediaTypeNDJSON).Body.String()
				})
			})
		})
	}
}

func checkBurstOfRetries(t *testing.T, retry func(f *fixture, key string) (responseBody string)) {
	log, err := wal.Open(wal.Config{Dir: filepath.Join(t.TempDir(), "wal"), Node: 1,
		MemTableSize: 256 << 10, CommitTimeout: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	maxLookups := runtime.GOMAXPROCS(0) + 2 // see wal.Log.SetRemoteIdempotencyLookup
	keys := make([]message.IdempotencyKey, maxLookups+20)
	originals := map[string]message.Receipt{}
	for i := range keys {
		keys[i] = message.IdempotencyKey{Account: testAccount, Value: fmt.Sprint("key-", i)}
		id := message.RandomID(time.Now(), 2, message.Normal)
		originals[keys[i].Value] = message.Receipt{ID: id, IsIdempotentReplay: true}
	}
	var running atomic.Int64
	allArrived := make(chan struct{})
	log.SetRemoteIdempotencyLookup(func(keys []message.IdempotencyKey) (found []message.Receipt) {
		timesOut := running.Add(1) > int64(maxLookups)
		defer running.Add(-1)
		<-allArrived
		if timesOut {
			return nil
		}
		for _, key := range keys {
			found = append(found, originals[key.Value])
		}
		return found
	})
	f := newFixture(t, func(c *Config) { c.WAL = log })
	f.serve(t)

	var clients sync.WaitGroup
	defer clients.Wait()
	defer close(allArrived)
	for key, original := range originals {
		clients.Go(func() {
			if got := retry(f, key); !strings.Contains(got, original.ID.String()) {
				t.Errorf("%s: got %s, want the ID %s", key, got, original.ID)
			}
		})
	}
	eventually(t, "the WAL has reserved all keys", func() bool {
		return !slices.Contains(log.CheckIdempotencyKeyConflicts(keys), message.Receipt{})
	})
}
