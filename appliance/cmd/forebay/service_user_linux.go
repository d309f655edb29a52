package main

import (
	"cmp"
	"runtime"

	"golang.org/x/sys/unix"
)

// withFileAccessOf calls f on a thread that has the file permissions of the given user and groups
// (see setfsuid(2)), so that the kernel evaluates directories, symbolic links and ACLs.
func withFileAccessOf(uid int, gids []int, f func()) error {
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so that the runtime discards the thread
		err := cmp.Or(unix.Setgroups(gids), unix.Setfsgid(gids[0]), unix.Setfsuid(uid))
		if err == nil {
			f()
		}
		done <- err
	}()
	return <-done
}
