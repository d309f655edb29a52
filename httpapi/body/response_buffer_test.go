package body

import (
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

// NextChunk returns everything that was appended, in order, regardless of chunk sizes and of
// whether disk space is available. Close releases all reserved disk space.
func TestResponseBufferPreservesOrderAndReleasesSpace(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	testenv.CheckProperty(t, func(t *rapid.T) {
		spillDir, usedByOthers := dir, int64(0)
		switch rapid.IntRange(0, 3).Draw(t, "disk state") {
		case 0:
			spillDir = filepath.Join(dir, "missing")
		case 1:
			usedByOthers = maxTotalSpillBytes - 3*maxResponseMemory
		}
		spill := NewSpillSpace(spillDir, func() bool { return false })
		spill.diskSpace.TryAcquire("others", usedByOthers)
		responses := NewResponseBuffer(spill, "a", rapid.Bool().Draw(t, "send immediately"))
		sizes := rapid.SliceOfN(rapid.IntRange(1, maxResponseMemory), 0, 30).Draw(t, "sizes")
		slow := rapid.Bool().Draw(t, "slow client")
		go func() {
			for i, size := range sizes {
				if !responses.Append([]byte(strings.Repeat(string(rune('a'+i%26)), size))) {
					return
				}
			}
			responses.Finish(nil)
		}()
		var got, want strings.Builder
		for i, size := range sizes {
			want.WriteString(strings.Repeat(string(rune('a'+i%26)), size))
		}
		var buffer []byte
		for {
			chunk, err := responses.NextChunk(buffer)
			if err != nil {
				t.Fatal(err)
			}
			buffer = chunk
			if len(chunk) == 0 {
				break
			}
			got.Write(chunk)
			for n := 0; slow && n < 200; n++ {
				runtime.Gosched() // read slowly, so that the goroutine that appends gets ahead
			}
		}
		if got.String() != want.String() {
			t.Fatalf("the output differs from the input: got %d bytes, want %d", got.Len(), want.Len())
		}
		responses.Close()
		if spill.Size() != usedByOthers {
			t.Fatalf("%d bytes are still reserved after Close", spill.Size()-usedByOthers)
		}
	})
}
