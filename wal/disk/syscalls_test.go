package disk

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

func TestExchangeLeavesBothDirectories(t *testing.T) {
	a, b := filepath.Join(t.TempDir(), "a"), filepath.Join(t.TempDir(), "b")
	for _, dir := range []string{a, b} {
		if err := errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(filepath.Join(dir, "was "+filepath.Base(dir)), nil, 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	if err := Exchange(a, b); err != nil {
		t.Fatal(err)
	}
	for _, path := range []string{filepath.Join(a, "was b"), filepath.Join(b, "was a")} {
		if _, err := os.Stat(path); err != nil {
			t.Error(err)
		}
	}
}

// TestAllocateAndPunchHole: a file gets its blocks before anything is written, and gives them back, while its size stays.
func TestAllocateAndPunchHole(t *testing.T) {
	f, err := os.Create(filepath.Join(t.TempDir(), "file"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	const size = 1 << 20
	blocks := func(want int64) int64 {
		info, err := f.Stat()
		if err != nil {
			t.Fatal(err)
		}
		if info.Size() != want {
			t.Errorf("the file has %d bytes, want %d", info.Size(), want)
		}
		return info.Sys().(*syscall.Stat_t).Blocks * 512
	}
	if err := Allocate(int(f.Fd()), 0, size); err != nil {
		t.Fatal(err)
	}
	if got := blocks(0); got < size {
		t.Errorf("it has blocks for %d bytes, want %d", got, size)
	}
	if _, err := f.Write(bytes.Repeat([]byte("x"), size)); err != nil || SyncData(f) != nil {
		t.Fatal(err)
	}
	PunchHole(f, 0, size)
	if blocks(size) >= size {
		t.Error("it has its blocks still")
	}
}
