package pressure

import "golang.org/x/sys/unix"

// adviseHugePages asks the kernel to back memory with transparent huge pages. Errors are ignored,
// because not every kernel supports them.
func adviseHugePages(memory []byte) { _ = unix.Madvise(memory, unix.MADV_HUGEPAGE) }
