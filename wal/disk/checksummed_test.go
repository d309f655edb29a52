package disk

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
)

// TestDamageIsNoticed: a file comes back as it was written; with any bit flipped, or cut short
// anywhere, it is refused.
func TestDamageIsNoticed(t *testing.T) {
	type limit struct{ Burst int }
	path := filepath.Join(t.TempDir(), "limit")
	var got limit
	if err := ReadChecksummedJSON(path, &got); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("no file: %v", err)
	}
	if err := errors.Join(WriteChecksummedJSON(path, limit{1}), WriteChecksummedJSON(path, limit{100}), ReadChecksummedJSON(path, &got)); err != nil || got.Burst != 100 {
		t.Fatalf("got %+v, %v", got, err)
	}
	whole, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	refused := func(content []byte) {
		t.Helper()
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := ReadChecksummedJSON(path, &got); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%q: %v", content, err)
		}
	}
	for at := range whole {
		refused(whole[:at])
		for bit := range 8 {
			whole[at] ^= 1 << bit
			refused(whole)
			whole[at] ^= 1 << bit
		}
	}
}
