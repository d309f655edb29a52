//go:build system

package guarantees

import (
	"bytes"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"

	"forebay/appliance/test/appliancetest"
)

// fileCall is a system call that changes a file.
type fileCall struct {
	kind string // a value of fileCallKinds
	path string // for a rename, the new path
	size uint64 // for write, msync and ftruncate
}

var fileCallKinds = map[uint32]string{
	unix.SYS_WRITE: "write", unix.SYS_PWRITE64: "write",
	unix.SYS_FSYNC: "sync", unix.SYS_FDATASYNC: "sync", unix.SYS_MSYNC: "sync",
	unix.SYS_RENAMEAT: "rename", unix.SYS_RENAMEAT2: "rename",
	unix.SYS_FTRUNCATE: "truncate",
}

// seccompRequest and seccompResponse are seccomp_notif and seccomp_notif_resp; see
// seccomp_unotify(2).
type seccompRequest struct {
	id                uint64
	pid, _, number, _ uint32
	_                 uint64
	args              [6]uint64
}

type seccompResponse struct {
	id, _        uint64
	errno, flags int32
}

// spawnWithFault starts p, and fails the first call for which shouldFail returns true. The result
// holds that call once it has failed. strace cannot do this, because it counts calls for each
// thread and does not know which file an msync is for.
func spawnWithFault(
	t *testing.T, p *appliancetest.Process, errno unix.Errno, shouldFail func(fileCall) bool,
) *atomic.Pointer[fileCall] {
	appliancetest.BinaryPath(t) // a build must not inherit the filter
	var failed atomic.Pointer[fileCall]
	var ended atomic.Bool
	supervise := func(listener uintptr) {
		defer unix.Close(int(listener))
		for !ended.Load() {
			ready := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
			if _, _ = unix.Poll(ready, 100); ready[0].Revents&unix.POLLHUP != 0 {
				return
			}
			var request seccompRequest
			if ready[0].Revents == 0 || !ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, &request) {
				continue
			}
			response := seccompResponse{id: request.id}
			response.flags = unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE
			if call := request.describe(); failed.Load() == nil && shouldFail(call) {
				response.errno, response.flags = -int32(errno), 0
				failed.Store(&call)
			}
			ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, &response) // fails if p has exited
		}
	}
	var starter, supervisor sync.WaitGroup
	var err error
	starter.Go(func() {
		runtime.LockOSThread() // The thread keeps the filter, so it must end with this goroutine.
		var listener uintptr
		if listener, err = interceptFileCalls(); err == nil {
			supervisor.Go(func() { supervise(listener) })
			p.Spawn()
		}
	})
	starter.Wait()
	must(t, "install a seccomp filter, which needs Linux 5.19", err)
	t.Cleanup(func() {
		p.Kill()
		ended.Store(true)
		supervisor.Wait()
	})
	return &failed
}

func ioctl[T any](fd, operation uintptr, arg *T) (ok bool) {
	for {
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, fd, operation, uintptr(unsafe.Pointer(arg)))
		if errno != unix.EINTR {
			return errno == 0
		}
	}
}

// interceptFileCalls makes the file calls of this thread and its children wait for the listener.
func interceptFileCalls() (listener uintptr, err error) {
	const load, ifEqual = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, unix.BPF_JMP | unix.BPF_JEQ
	const numberOffset, thirdArgOffset = 0, 32
	allow := unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW}
	// Go's scheduler wakes its poller with a write of 8 bytes, which must not wait for a goroutine.
	filter := []unix.SockFilter{
		{Code: load, K: numberOffset}, {Code: ifEqual, K: unix.SYS_WRITE, Jf: 3},
		{Code: load, K: thirdArgOffset}, {Code: ifEqual, K: 8, Jf: 1}, allow,
		{Code: load, K: numberOffset},
	}
	for number := range fileCallKinds {
		filter = append(filter, unix.SockFilter{Code: ifEqual, K: number, Jf: 1},
			unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF})
	}
	filter = append(filter, allow)
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return 0, err
	}
	// Without WAIT_KILLABLE_RECV, a signal could restart the call that was meant to fail.
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
		unix.SECCOMP_FILTER_FLAG_NEW_LISTENER|unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV,
		uintptr(unsafe.Pointer(&unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]})))
	if errno != 0 {
		return 0, errno
	}
	return listener, nil
}

// describe leaves the path empty if the process has exited.
func (r seccompRequest) describe() fileCall {
	call, proc := fileCall{kind: fileCallKinds[r.number]}, fmt.Sprint("/proc/", r.pid)
	switch r.number {
	case unix.SYS_MSYNC, unix.SYS_FTRUNCATE:
		call.size = r.args[1]
	case unix.SYS_WRITE, unix.SYS_PWRITE64:
		call.size = r.args[2]
	}
	switch {
	case r.number == unix.SYS_MSYNC:
		mappings, _ := os.ReadFile(proc + "/maps")
		pattern := regexp.MustCompile(fmt.Sprintf(`\n%x-.*? (/.*)`, r.args[0]))
		if m := pattern.FindSubmatch(mappings); m != nil {
			call.path = string(m[1])
		}
	case call.kind == "rename":
		if memory, err := os.Open(proc + "/mem"); err == nil {
			defer memory.Close()
			path := make([]byte, unix.PathMax)
			_, _ = memory.ReadAt(path, int64(r.args[3])) // the mapping may end after the string
			path, _, _ = bytes.Cut(path, []byte{0})
			call.path = string(path)
		}
	default:
		call.path, _ = os.Readlink(fmt.Sprint(proc, "/fd/", r.args[0]))
	}
	return call
}
