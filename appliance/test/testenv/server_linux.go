package testenv

import (
	"cmp"
	"os/exec"
	"runtime"
	"syscall"
)

// StartServer starts the server command cmd and returns a channel that is closed when the process
// exits. After stopping the server, the caller must wait for that channel.
//
// deathSignal stops the server if the test binary dies without cleaning up. The kernel sends that
// signal when the thread that started the server exits. The goroutine that starts the server
// therefore stays locked to its thread for as long as the server runs.
func StartServer(cmd *exec.Cmd, deathSignal syscall.Signal) (exited chan struct{}, err error) {
	cmd.SysProcAttr = cmp.Or(cmd.SysProcAttr, &syscall.SysProcAttr{})
	cmd.SysProcAttr.Pdeathsig = deathSignal
	startErrCh, exited := make(chan error), make(chan struct{})
	go func() {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		err := cmd.Start()
		startErrCh <- err
		if err == nil {
			_ = cmd.Wait() // the error only shows how the server was stopped
		}
		close(exited)
	}()
	return exited, <-startErrCh
}
