// Package disk has the file system primitives that the WAL, the embedded store and Raft share.
//
// It keeps small JSON files: a line of JSON, a space, and its CRC-32C in hex. A file is
// replaced as a whole, so after a crash it is the old one or the new one.
//
// It checks, after a successful sync, whether the file system can be trusted.
//
// If ext4 aborts its journal during an fsync or msync (because the disk refuses a journal write, or
// the file system is shut down), the call can return success although the data is gone after the
// next mount. The blocks were new, the change that marks them as written is dropped with the
// journal, and the sync waited only for an older transaction. We saw this on Linux 6.18 in 8 of 60
// shutdowns and 2 of 60 aborts, with a process that syncs without a pause. The abort is visible
// before the sync returns, so a check afterwards finds a false success.
//
// It has the system calls that the appliance needs on Linux, and simple substitutes
// for a developer's Mac. There the appliance can be tried, but does not keep its promises when a
// disk is full or fails.
package disk
