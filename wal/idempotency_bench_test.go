//go:build bench && linux

package wal

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/pb"
	"github.com/dgraph-io/ristretto/v2/z"
	"golang.org/x/sys/unix"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

const benchAccounts = 10

// BenchmarkManyIdempotencyKeys compares a WAL that holds 50 million idempotency keys with an empty
// one. The variable FOREBAY_BENCH_SCALE, such as 0.04, multiplies that number. The keys are UUIDs,
// either random or beginning with the time. At full size, it needs 15 GB of disk space.
func BenchmarkManyIdempotencyKeys(b *testing.B) {
	scale, err := strconv.ParseFloat(cmp.Or(os.Getenv("FOREBAY_BENCH_SCALE"), "1"), 64)
	if err != nil || scale < 0.01 || scale > 20 {
		b.Fatal("FOREBAY_BENCH_SCALE must be a number from 0.01 to 20")
	}
	defer debug.SetGCPercent(debug.SetGCPercent(100)) // TestMain has raised it
	keyCount := int(50e6 * scale)
	messageCount := max(keyCount/25, 500_000) // enough for several compactions
	for _, order := range []string{"random", "time-prefixed"} {
		b.Run(order, func(b *testing.B) {
			empty := measureKeyedWAL(b, order == "random", 0, messageCount)
			full := measureKeyedWAL(b, order == "random", keyCount, messageCount)
			fmt.Printf("\n%d %s keys, %d messages\n%-42s %10s %10s %7s\n",
				keyCount, order, messageCount, "", "with keys", "empty", "ratio")
			for i, m := range full {
				fmt.Printf("%-42s %10.1f %10.1f %7.2f\n",
					m.name, m.value, empty[i].value, m.value/empty[i].value)
			}
			b.ReportMetric(full[0].value/empty[0].value, "accept-ratio")
		})
	}
}

type measurement struct {
	name  string
	value float64
}

func measureKeyedWAL(b *testing.B, random bool, keyCount, messageCount int) []measurement {
	const mib = 1 << 20
	cfg := realTimeConfig(b.TempDir(), badgerfile.MemTableSize(1<<30, 0))
	defer os.RemoveAll(cfg.Dir)
	fillWithKeys(b, cfg, random, keyCount)
	debug.FreeOSMemory()

	l := mustOpen(b, cfg)
	start, cpuBefore := time.Now(), cpuTime(b)
	slowest := acceptAndDrain(b, l, random, messageCount)
	elapsed, cpu := time.Since(start), cpuTime(b)-cpuBefore
	results := []measurement{
		{"accepted, messages/s", float64(messageCount) / elapsed.Seconds()},
		{"CPU for each message, µs", float64(cpu.Microseconds()) / float64(messageCount)},
		{"slowest append, ms", slowest.Seconds() * 1000},
		{"resident anonymous memory, MiB", residentKiB(b, "RssAnon") / 1024},
		{"resident mapped files (reclaimable), MiB", residentKiB(b, "RssFile") / 1024},
		{"on disk, MiB", float64(l.Stats().DiskBytes) / mib},
		{"counted toward max_disk_bytes, MiB", float64(l.Stats().CountedBytes) / mib},
		{"tables", float64(len(l.db.Tables()))},
	}
	for _, cache := range []string{"warm", "cold"} {
		mustClose(b, l)
		if cache == "cold" {
			evictFromPageCache(b, dbDir(cfg.Dir))
		}
		start = time.Now()
		var err error
		if l, err = Open(cfg); err != nil { // mustOpen would keep l on the heap
			b.Fatal(err)
		}
		mustAppend(b, l, testMessage(0))
		name := "restart with a " + cache + " cache, ms"
		results = append(results, measurement{name, time.Since(start).Seconds() * 1000})
	}
	defer mustClose(b, l)
	heap := float64(heapBytes()) / mib
	return append(results, measurement{"live heap after a restart, MiB", heap})
}

// benchUUID returns a UUID that sorts by position.
func benchUUID(position uint64) string {
	r := rand.Uint64()
	return fmt.Sprintf("%08x-%04x-%04x-%04x-%012x",
		position>>32, position>>16&0xffff, position&0xffff, r>>48, r&(1<<48-1))
}

func benchAccount(i int) string { return "account-" + strconv.Itoa(i) }

// fillWithKeys writes the keys straight into tables, which is much faster than appending them. As
// in a WAL that has run for a day, each level holds a tenth as many keys as the one below.
func fillWithKeys(b *testing.B, cfg Config, random bool, keyCount int) {
	db, err := badger.Open(badgerOptions(dbDir(cfg.Dir), cfg.MemTableSize).WithLogger(nil))
	if err != nil {
		b.Fatal(err)
	}
	buf := z.NewBuffer(2<<20, "keys")
	expiresAt := uint64(time.Now().Add(25 * time.Hour).Unix())
	var position uint64
	for levelKeys := keyCount * 9 / 10; levelKeys >= 10_000 && err == nil; levelKeys /= 10 {
		w := db.NewStreamWriter()
		err = w.PrepareIncremental() // selects the level above the previous one
		perAccount := uint64(levelKeys / benchAccounts)
		first, step := position, uint64(1<<20)
		if random {
			first, step = 0, math.MaxUint64/perAccount
		}
		for account := range benchAccounts {
			for i := range perAccount {
				position = first + i*step + rand.Uint64N(step)
				key := idempotencyRecordKey(message.IdempotencyKey{
					Account: benchAccount(account), Value: benchUUID(position),
				})
				value := idempotencyRecord{ExpiresAt: message.MaxNodeInstant}.encode(key)
				kv := pb.KV{Key: key, Value: value, Version: 1, ExpiresAt: expiresAt}
				badger.KVToBuffer(&kv, buf)
				if buf.LenNoPadding() >= 1<<20 || i == perAccount-1 {
					err = cmp.Or(err, w.Write(buf))
					buf.Reset()
				}
			}
		}
		err = cmp.Or(err, w.Flush())
	}
	if err := errors.Join(err, buf.Release(), db.Close()); err != nil {
		b.Fatal(err)
	}
}

// acceptAndDrain appends messages with new keys while it drains them. It returns the duration of
// the slowest append.
func acceptAndDrain(b *testing.B, l *Log, random bool, messageCount int) (slowest time.Duration) {
	const clients, batchSize = 10, 100
	ctx, cancel := context.WithCancelCause(b.Context())
	defer cancel(nil)
	batchesPerClient := messageCount / clients / batchSize
	var slowestByClient [clients]time.Duration
	var wg sync.WaitGroup
	for client := range clients {
		wg.Go(func() {
			batch := make([]*message.Message, batchSize)
			receipts := make([]message.Receipt, batchSize)
			for range batchesPerClient {
				for i := range batch {
					position := uint64(time.Now().UnixNano())
					if random {
						position = rand.Uint64()
					}
					batch[i] = bigMessage(rand.IntN(1<<20), 200)
					batch[i].Account = benchAccount(i % benchAccounts)
					batch[i].IdempotencyKey = benchUUID(position)
				}
				start := time.Now()
				if err := l.AppendBatch(ctx, batch, receipts); err != nil {
					cancel(err)
					return
				}
				slowestByClient[client] = max(slowestByClient[client], time.Since(start))
			}
		})
	}
	for left := batchesPerClient * clients * batchSize; left > 0 && ctx.Err() == nil; {
		entries, err := l.NextBatch(ctx, 5000, 0)
		if err = cmp.Or(err, l.Complete(ctx, entries)); err != nil {
			cancel(err)
		}
		left -= len(entries)
	}
	wg.Wait()
	if ctx.Err() != nil {
		b.Fatal(context.Cause(ctx))
	}
	for _, d := range slowestByClient {
		slowest = max(slowest, d)
	}
	return slowest
}

func cpuTime(b *testing.B) time.Duration {
	var usage unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &usage); err != nil {
		b.Fatal(err)
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// residentKiB returns a field of /proc/self/status.
func residentKiB(b *testing.B, field string) (kib float64) {
	_, text, _ := strings.Cut(string(readFile(b, "/proc/self/status")), field+":")
	if _, err := fmt.Sscan(text, &kib); err != nil {
		b.Fatal(err)
	}
	return kib
}

func evictFromPageCache(b *testing.B, dir string) {
	err := walkAllocatedFiles(dir, func(file fs.DirEntry, _ int64) {
		f, err := os.Open(filepath.Join(dir, file.Name()))
		if err == nil {
			err = errors.Join(unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED), f.Close())
		}
		if err != nil {
			b.Fatal(err)
		}
	})
	if err != nil {
		b.Fatal(err)
	}
}
