// Package compat decides which releases of Forebay can share data.
//
// # Format versions
//
// One number, the format version, covers everything that one Forebay process writes and another
// reads: the WAL, the embedded store, Raft commands and snapshots, the small files in the data
// directory, backups, RPCs between nodes, and rows in PostgreSQL. A release that changes any of
// them adds a version. A release can run at its own version and at that of the release before it
// (Supported).
//
// A cluster runs at one version, which is part of its Raft state. Installing a release does not
// change that version, so the previous release can run next to the new one, and can be installed
// again. Only `forebay upgrade finalize` raises the version. A new cluster starts at the newest
// version that its binary supports, unless the data directory already has a version.
//
// # Rules
//
//  1. Code writes a new encoding only if Tracker.Current has reached the version that introduced
//     the encoding. Until then it writes exactly what the previous release writes.
//  2. Code reads an encoding whatever Tracker.Current returns. Finalizing does not rewrite stored
//     data, so the reader of a stored encoding outlives the writer.
//  3. A node calls Tracker.Raise before it handles data of a higher version, whether the data comes
//     from its Raft state, another node or a backup. Raise records the version on disk first.
//
// Because of the third rule, the file FORMAT is never lower than the version of any data in the
// data directory, even after a crash. A binary reads that file before it opens anything else, and
// so never mistakes a newer encoding for corruption.
package compat
