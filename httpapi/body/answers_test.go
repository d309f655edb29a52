package body

import (
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"pgregory.net/rapid"
)

// TestHeldAnswers: whatever is put, in whatever pieces, and whether or not there is room
// for it on disk, is taken in order, and what was reserved is given back.
func TestHeldAnswers(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	rapid.Check(t, func(t *rapid.T) {
		where, taken := dir, int64(0)
		switch rapid.IntRange(0, 3).Draw(t, "room") {
		case 0:
			where = filepath.Join(dir, "missing")
		case 1:
			taken = maxSpillBytes - 3*maxResponseMemory
		}
		h := NewSpill(where, func() bool { return false })
		h.diskSpace.TryAcquire("others", taken)
		a := NewResponseBuffer(h, "a", rapid.Bool().Draw(t, "begun"))
		sizes := rapid.SliceOfN(rapid.IntRange(1, maxResponseMemory), 0, 30).Draw(t, "sizes")
		slow := rapid.Bool().Draw(t, "a slow client")
		go func() {
			for i, size := range sizes {
				if !a.Append([]byte(strings.Repeat(string(rune('a'+i%26)), size))) {
					return
				}
			}
			a.Finish(nil)
		}()
		var got, want strings.Builder
		for i, size := range sizes {
			want.WriteString(strings.Repeat(string(rune('a'+i%26)), size))
		}
		var buffer []byte
		for {
			text, err := a.Next(buffer)
			if err != nil {
				t.Fatal(err)
			}
			buffer = text
			if len(text) == 0 {
				break
			}
			got.Write(text)
			for n := 0; slow && n < 200; n++ {
				runtime.Gosched() // more is put meanwhile
			}
		}
		if got.String() != want.String() {
			t.Fatalf("got %d bytes, want %d, or in another order", got.Len(), want.Len())
		}
		a.Close()
		if h.Size() != taken {
			t.Fatalf("%d bytes are still counted", h.Size()-taken)
		}
	})
}
