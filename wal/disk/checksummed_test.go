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
	if err := Read(path, &got); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("no file: %v", err)
	}
	if err := errors.Join(Write(path, limit{1}), Write(path, limit{100}), Read(path, &got)); err != nil || got.Burst != 100 {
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
		if err := Read(path, &got); !errors.Is(err, ErrDamaged) {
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
