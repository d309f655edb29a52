package outbound

import "golang.org/x/sys/unix"

// sendQueueBytes returns how much of a socket's data is unsent or unacknowledged, or 0 if unknown.
func sendQueueBytes(fd int) int {
	n, _ := unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_NWRITE)
	return n
}
