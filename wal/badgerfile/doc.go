// Package badgerfile adds what the log and the embedded store need and Badger 4.9.6, which keeps
// their data, does not offer. The tests here fail with any other version. What one must know of
// Badger:
//
//   - It only logs some failed syncs, unreadable values and lost tables. So the first error in its
//     log counts as a failed write (DB.Err), and the process must restart: the kernel reports a
//     lost write once and then marks the pages clean, so a second sync proves nothing. Only the
//     next start does.
//   - After one flipped bit it silently drops the rest of a log file, or what follows in a table,
//     and it deletes tables that its manifest does not name. So all files are checked before Badger
//     opens them, by check.go and read.go, which know its formats.
//   - It writes through memory mappings. Where a mapped file has no blocks, a full disk ends the
//     process (SIGBUS). So files get their blocks before they are mapped, and no commit begins
//     before the next log file is there (journal.go). This needs a file system with fallocate, such
//     as ext4 or XFS.
//   - It ends the process if it opens a database with smaller memtables than before a crash: see
//     MemTableSizeBeforeCrash. So does a read during a close: see DB.Acquire.
//   - Its value log reports no failed sync, returns unreadable values as empty ones, and finds
//     nothing to reclaim in a queue. So all values are in the tree.
//   - Its compactors never rest: see DB.Rest.
//   - It needs processors, memory and mappings: see needs.go.
package badgerfile
