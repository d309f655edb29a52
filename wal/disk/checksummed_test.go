package disk

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
)

// TestChecksummedJSONDetectsCorruption checks that an intact file round-trips, and that flipping
// any bit or truncating the file at any offset yields ErrCorrupt.
func TestChecksummedJSONDetectsCorruption(t *testing.T) {
	type limit struct{ Burst int }
	path := filepath.Join(t.TempDir(), "limit")
	var got limit
	if err := ReadChecksummedJSON(path, &got); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("missing file: got %v, want fs.ErrNotExist", err)
	}
	if err := errors.Join(WriteChecksummedJSON(path, limit{1}), WriteChecksummedJSON(path, limit{100}),
		ReadChecksummedJSON(path, &got)); err != nil || got.Burst != 100 {
		t.Fatalf("got %+v, %v", got, err)
	}
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	checkRejected := func(content []byte) {
		t.Helper()
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := ReadChecksummedJSON(path, &got); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%q: got %v, want ErrCorrupt", content, err)
		}
	}
	for offset := range data {
		checkRejected(data[:offset])
		for bit := range 8 {
			data[offset] ^= 1 << bit
			checkRejected(data)
			data[offset] ^= 1 << bit
		}
	}
}
