package pressure

import "golang.org/x/sys/unix"

// adviseHugePages asks the kernel to use transparent huge pages for the given memory. Errors are
// ignored, because not every kernel supports huge pages.
func adviseHugePages(memory []byte) { _ = unix.Madvise(memory, unix.MADV_HUGEPAGE) }
