package pressure

import "golang.org/x/sys/unix"

// adviseHugePages asks for huge pages for this memory. Not every kernel has them.
func adviseHugePages(memory []byte) { _ = unix.Madvise(memory, unix.MADV_HUGEPAGE) }
