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
)

// TestLargeBodiesTakeTurns: there is room for two at once. All of a hundred arrive at their
// sender's pace, whatever waits, and none is refused. Who hangs up is not waited for, nor who still
// waits when the appliance stops.
func TestLargeBodiesTakeTurns(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		const size = 100 << 10
		text := strings.Repeat("0123456789abcdef", size/16)
		b := Budget{Spill: NewSpill(dir, func() bool { return false })}
		b.SetLimits(size, 8*size)
		running, stop := context.WithCancel(t.Context())
		read := func(client context.Context) *Buffer {
			r, _ := http.NewRequestWithContext(client, http.MethodPost, "/", strings.NewReader(text))
			buf, p := b.Read(r, "a")
			if p != nil {
				t.Errorf("a body is refused: %v", p)
			}
			return buf
		}
		began := time.Now()
		var all sync.WaitGroup
		for range 100 {
			all.Go(func() {
				buf := read(t.Context())
				if time.Since(began) > 0 {
					t.Error("a sender waits for others")
				}
				held, ok := b.ReserveMessage(running, buf)
				if !ok || string(buf.Bytes) != text || held.Bytes != MemoryFactor*size {
					t.Errorf("kept %v, with %d bytes and %d for the message", ok, len(buf.Bytes), held.Bytes)
				}
				b.Put(buf)
				time.Sleep(100 * time.Millisecond) // it is written to the log
				b.Release(held)
			})
		}
		all.Wait()
		if time.Since(began) < time.Second {
			t.Error("more were in memory than there is room for")
		}
		if n := b.InUse(); n != 0 || b.Spill.Size() != 0 {
			t.Errorf("%d bytes are counted and not in use, and %d on disk", n, b.Spill.Size())
		}
		b.memory.TryAcquire("others", 6*size)
		time.AfterFunc(2*time.Hour, stop)
		for _, patience := range []time.Duration{time.Hour, 3 * time.Hour} { // the appliance stops before the second hangs up
			began := time.Now()
			client, hangUp := context.WithTimeout(t.Context(), patience)
			buf := read(client)
			if _, ok := b.ReserveMessage(running, buf); ok || time.Since(began) != time.Hour {
				t.Errorf("a body without room is answered after %v, taken %v", time.Since(began), ok)
			}
			b.Put(buf)
			hangUp()
		}
	})
}

// TestProperty18_BuffersHaveOneOwner: a body stays as it was read until its owner puts the buffer back, whoever reads
// others meanwhile. Afterwards the memory is used again.
func TestProperty18_BuffersHaveOneOwner(t *testing.T) {
	var b Budget
	b.SetLimits(maxPooledBufferSize, 1<<30)
	read := func(text string) *Buffer {
		r, _ := http.NewRequest(http.MethodPost, "/", strings.NewReader(text))
		buf, p := b.Read(r, "a")
		if p != nil {
			t.Fatal(p)
		}
		return buf
	}
	type owner struct {
		buf  *Buffer
		text string
	}
	rapid.Check(t, func(t *rapid.T) {
		var owners []owner
		for i := range rapid.IntRange(1, 50).Draw(t, "steps") {
			if n := len(owners); n > 0 && rapid.Bool().Draw(t, "put one back") {
				at := rapid.IntRange(0, n-1).Draw(t, "which")
				b.Put(owners[at].buf)
				owners = slices.Delete(owners, at, at+1)
			} else {
				text := strings.Repeat(string(rune('A'+i)), rapid.IntRange(1, 2*initialBufferSize).Draw(t, "length"))
				owners = append(owners, owner{read(text), text})
			}
			for _, o := range owners {
				if string(o.buf.Bytes) != o.text {
					t.Fatalf("a body of %d × %.1s has become %d × %.1s", len(o.text), o.text, len(o.buf.Bytes), o.buf.Bytes)
				}
			}
		}
		for _, o := range owners {
			b.Put(o.buf)
		}
	})
	const bodies = 1000
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for range bodies {
		b.Put(read("x"))
	}
	runtime.ReadMemStats(&after)
	if each := (after.TotalAlloc - before.TotalAlloc) / bodies; each > initialBufferSize/2 {
		t.Errorf("a short body takes %d bytes of new memory, as if its buffer of %d were not used again", each, initialBufferSize)
	}
}
