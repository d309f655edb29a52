package body

import (
	"context"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

// A hundred large bodies arrive concurrently, but the budget has memory for only two. The bodies
// must be spilled to disk, so that no client is delayed or rejected. A request that is waiting for
// memory must stop waiting when its client disconnects or the server stops.
func TestLargeBodiesSpillToDiskUntilMemoryIsFree(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		const size = 100 << 10
		text := strings.Repeat("0123456789abcdef", size/16)
		b := Budget{SpillSpace: NewSpillSpace(dir, func() bool { return false })}
		b.SetLimits(size, 8*size)
		serverCtx, stop := context.WithCancel(t.Context())
		readBody := func(clientCtx context.Context) *Buffer {
			r, _ := http.NewRequestWithContext(clientCtx, http.MethodPost, "/", strings.NewReader(text))
			buf, p := b.Read(r, "a")
			if p != nil {
				t.Errorf("the body was rejected: %v", p)
			}
			return buf
		}
		start := time.Now()
		var wg sync.WaitGroup
		for range 100 {
			wg.Go(func() {
				buf := readBody(t.Context())
				if time.Since(start) > 0 {
					t.Error("reading a body was delayed by other requests")
				}
				reservation, ok := b.ReserveForMessage(serverCtx, buf)
				if !ok || string(buf.Bytes) != text || reservation.Bytes != InMemoryCopiesPerMessage*size {
					t.Errorf("ReserveMessage: got ok %v, a body of %d bytes and a reservation of %d bytes",
						ok, len(buf.Bytes), reservation.Bytes)
				}
				b.ReleaseBuffer(buf)
				time.Sleep(100 * time.Millisecond) // hold the reservation, as a WAL write would
				b.Release(reservation)
			})
		}
		wg.Wait()
		if time.Since(start) < time.Second {
			t.Error("more bodies were in memory concurrently than the budget allows")
		}
		if n := b.BytesInUse(); n != 0 || b.SpillSpace.Size() != 0 {
			t.Errorf("%d bytes of memory and %d bytes of disk space are still reserved, want none",
				n, b.SpillSpace.Size())
		}
		b.memoryPool.TryAcquire("others", 6*size)
		time.AfterFunc(2*time.Hour, stop)
		// Two clients wait for memory, one after the other. The first wait ends after an hour
		// because the client disconnects. The second wait ends after an hour because the server
		// stops.
		for _, clientTimeout := range []time.Duration{time.Hour, 3 * time.Hour} {
			start := time.Now()
			clientCtx, disconnect := context.WithTimeout(t.Context(), clientTimeout)
			buf := readBody(clientCtx)
			if _, ok := b.ReserveForMessage(serverCtx, buf); ok || time.Since(start) != time.Hour {
				t.Errorf("without memory, ReserveMessage returned after %v with ok %v, want 1h and false",
					time.Since(start), ok)
			}
			b.ReleaseBuffer(buf)
			disconnect()
		}
	})
}

// The buffer that holds a request body is not modified until its owner calls ReleaseBuffer, even
// while other bodies are being read. After ReleaseBuffer, the buffer is reused.
func TestProperty18_BuffersHaveOneOwner(t *testing.T) {
	var b Budget
	b.SetLimits(64<<10, 1<<30)
	readBody := func(text string) *Buffer {
		r, _ := http.NewRequest(http.MethodPost, "/", strings.NewReader(text))
		buf, p := b.Read(r, "a")
		if p != nil {
			t.Fatal(p)
		}
		return buf
	}
	type ownedBuffer struct {
		buf  *Buffer
		text string
	}
	testenv.CheckProperty(t, func(t *rapid.T) {
		var ownedBuffers []ownedBuffer
		for i := range rapid.IntRange(1, 50).Draw(t, "steps") {
			if n := len(ownedBuffers); n > 0 && rapid.Bool().Draw(t, "release a buffer") {
				index := rapid.IntRange(0, n-1).Draw(t, "index")
				b.ReleaseBuffer(ownedBuffers[index].buf)
				ownedBuffers = slices.Delete(ownedBuffers, index, index+1)
			} else {
				text := strings.Repeat(string(rune('A'+i)), rapid.IntRange(1, 2*initialBufferSize).Draw(t, "length"))
				ownedBuffers = append(ownedBuffers, ownedBuffer{readBody(text), text})
			}
			for _, o := range ownedBuffers {
				if string(o.buf.Bytes) != o.text {
					t.Fatalf("a body of %d × %.1s was overwritten with %d × %.1s",
						len(o.text), o.text, len(o.buf.Bytes), o.buf.Bytes)
				}
			}
		}
		for _, o := range ownedBuffers {
			b.ReleaseBuffer(o.buf)
		}
	})
	const bodyCount = 1000
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for range bodyCount {
		b.ReleaseBuffer(readBody("x"))
	}
	runtime.ReadMemStats(&after)
	if bytesPerBody := (after.TotalAlloc - before.TotalAlloc) / bodyCount; bytesPerBody > initialBufferSize/2 {
		t.Errorf("a short body allocates %d bytes, so the %d-byte buffer is not being reused",
			bytesPerBody, initialBufferSize)
	}
}

func TestSmallBodyNeverHoldsAGrownBuffer(t *testing.T) {
	var b Budget
	b.SetLimits(64<<10, 1<<30)
	for _, size := range []int{60 << 10, 1, 8 << 10, 1} {
		r, _ := http.NewRequest(http.MethodPost, "/", strings.NewReader(strings.Repeat("x", size)))
		buf, _ := b.Read(r, "a")
		if uncharged := int64(cap(buf.Bytes)) - b.BytesInUse(); uncharged > initialBufferSize {
			t.Errorf("a body of %d bytes holds %d uncharged bytes", size, uncharged)
		}
		b.ReleaseBuffer(buf)
	}
}
