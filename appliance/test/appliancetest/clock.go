package appliancetest

import (
	"bytes"
	"debug/elf"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

// Clock shifts the wall clock of one process without changing the machine's clock, which all tests
// share. Monotonic clocks are not affected.
//
// A process reads the time by calling clock_gettime in its vDSO (see vdso(7)). Clock patches that
// function before the process starts to run. The patched function makes the real system call and
// adds an offset to the result.
type Clock struct {
	tb                  testing.TB
	offsetSeconds       int64 // seconds added to the process's wall clock
	offsetMemoryAddress int64 // address of the clock offset in the process's memory
	pid                 int
}

// clockGettimePatch is the amd64 code that replaces __vdso_clock_gettime(edi: clock, rsi:
// *timespec). The offset is stored directly after the code.
var clockGettimePatch = []byte{
	0xb8, 228, 0, 0, 0, // mov eax, SYS_clock_gettime
	0x0f, 0x05, // the x86-64 SYSCALL instruction
	0x85, 0xff, // test edi, edi (is the clock CLOCK_REALTIME, which is 0?)
	0x75, 10, // jne ret (other clocks get no offset)
	0x48, 0x8b, 0x0d, 6, 0, 0, 0, // mov rcx, [offset]
	0x48, 0x01, 0x0e, // add [rsi], rcx
	0xc3, // ret
	0x90, 0x90,
}

// UseAdjustableWallClock gives the process a separate wall clock. The clock takes effect the next
// time the process starts.
func (p *Process) UseAdjustableWallClock() *Clock {
	p.tb.Helper()
	testenv.Require(p.tb, runtime.GOARCH == "amd64",
		"shifting the clock of one process is implemented only for amd64")
	p.clock = &Clock{tb: p.tb}
	return p.clock
}

// Shift moves the clock forward by delta, or backward if delta is negative, in whole seconds. The
// process does not have to be running.
func (c *Clock) Shift(delta time.Duration) {
	c.tb.Helper()
	c.offsetSeconds += int64(delta / time.Second)
	if c.pid != 0 {
		err := writeProcessMemory(c.pid, c.offsetMemoryAddress,
			binary.LittleEndian.AppendUint64(nil, uint64(c.offsetSeconds)))
		// ErrNotExist means that the node's process has exited. That is harmless, because the
		// process is given the new clock offset when it is restarted.
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			c.tb.Fatalf("set the clock: %v", err)
		}
	}
}

// Now returns the current time on the shifted clock.
func (c *Clock) Now() time.Time { return time.Now().Add(time.Duration(c.offsetSeconds) * time.Second) }

// startProcess starts a process under ptrace, so that the process stops before its first
// instruction. startProcess then patches the process's vDSO and detaches.
func (c *Clock) startProcess(start func(*syscall.SysProcAttr) (pid int, err error)) error {
	runtime.LockOSThread() // only the thread that started the process may detach from it
	defer runtime.UnlockOSThread()
	pid, err := start(&syscall.SysProcAttr{Ptrace: true})
	if err != nil {
		return err
	}
	if _, err := syscall.Wait4(pid, nil, 0, nil); err != nil {
		return fmt.Errorf("wait for the process to stop: %w", err)
	}
	if c.offsetMemoryAddress, err = findClockGettime(pid); err == nil {
		err = writeProcessMemory(pid, c.offsetMemoryAddress,
			binary.LittleEndian.AppendUint64(bytes.Clone(clockGettimePatch), uint64(c.offsetSeconds)))
	}
	c.pid, c.offsetMemoryAddress = pid, c.offsetMemoryAddress+int64(len(clockGettimePatch))
	if detachErr := syscall.PtraceDetach(pid); err == nil {
		err = detachErr
	}
	return err
}

// findClockGettime returns the address of __vdso_clock_gettime in the given process.
func findClockGettime(pid int) (int64, error) {
	memoryMaps, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(memoryMaps)) {
		if !strings.HasSuffix(line, "[vdso]\n") {
			continue
		}
		var mappingStart, mappingEnd int64
		if _, err := fmt.Sscanf(line, "%x-%x ", &mappingStart, &mappingEnd); err != nil {
			return 0, err
		}
		image := make([]byte, mappingEnd-mappingStart)
		mem, err := os.Open(fmt.Sprintf("/proc/%d/mem", pid))
		if err != nil {
			return 0, err
		}
		defer mem.Close()
		if _, err := mem.ReadAt(image, mappingStart); err != nil {
			return 0, err
		}
		file, err := elf.NewFile(bytes.NewReader(image))
		if err != nil {
			return 0, err
		}
		symbols, err := file.DynamicSymbols()
		if err != nil {
			return 0, err
		}
		for _, s := range symbols {
			if s.Name == "__vdso_clock_gettime" && s.Size >= uint64(len(clockGettimePatch)+8) {
				return mappingStart + int64(s.Value), nil
			}
		}
	}
	return 0, fmt.Errorf("process %d has no vDSO that can be patched", pid)
}

func writeProcessMemory(pid int, addr int64, data []byte) error {
	mem, err := os.OpenFile(fmt.Sprintf("/proc/%d/mem", pid), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer mem.Close()
	_, err = mem.WriteAt(data, addr)
	return err
}
