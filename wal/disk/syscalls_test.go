package disk

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

func TestExchangeSwapsDirectories(t *testing.T) {
	a, b := filepath.Join(t.TempDir(), "a"), filepath.Join(t.TempDir(), "b")
	for _, dir := range []string{a, b} {
		if err := errors.Join(os.Mkdir(dir, 0o700),
			os.WriteFile(filepath.Join(dir, "was "+filepath.Base(dir)), nil, 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	if err := SwapDirs(a, b); err != nil {
		t.Fatal(err)
	}
	for _, path := range []string{filepath.Join(a, "was b"), filepath.Join(b, "was a")} {
		if _, err := os.Stat(path); err != nil {
			t.Error(err)
		}
	}
}

// TestAllocateAndPunchHole checks that PreallocateRange reserves blocks and PunchHole frees them,
// and that neither changes the file's size.
func TestAllocateAndPunchHole(t *testing.T) {
	f, err := os.Create(filepath.Join(t.TempDir(), "file"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	const size = 1 << 20
	allocatedBytes := func(want int64) int64 {
		info, err := f.Stat()
		if err != nil {
			t.Fatal(err)
		}
		if info.Size() != want {
			t.Errorf("the file has %d bytes, want %d", info.Size(), want)
		}
		return info.Sys().(*syscall.Stat_t).Blocks * 512
	}
	if err := PreallocateRange(int(f.Fd()), 0, size); err != nil {
		t.Fatal(err)
	}
	if got := allocatedBytes(0); got < size {
		t.Errorf("got %d allocated bytes, want at least %d", got, size)
	}
	if _, err := f.Write(bytes.Repeat([]byte("x"), size)); err != nil || SyncData(f) != nil {
		t.Fatal(err)
	}
	PunchHole(f, 0, size)
	if allocatedBytes(size) >= size {
		t.Error("PunchHole freed no blocks")
	}
}
