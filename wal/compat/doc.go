// Package compat decides which releases of Forebay can share data.
//
// # Format versions
//
// One number, the format version, covers everything that one Forebay process writes and another
// reads: the WAL, the embedded store, Raft commands and snapshots, the small files in the data
// directory, backups, RPCs between nodes, and rows in PostgreSQL. A release that changes any of
// them adds a version. A release can run at its own version and at the newest version of the
// release before it (Supported). The two are the same if the release changes no format.
//
// A cluster runs at one version, which is part of its Raft state. Installing a release does not
// change that version, so the previous release can run next to the new one, and can be installed
// again. Only `forebay upgrade finalize` raises the version. A new cluster starts at the newest
// version that its binary supports, unless the data directory already has a version.
//
// # Skipping releases
//
// A release opens the data of every earlier version (Range.Readable), but can write only the
// supported ones. On older data, a node therefore records the oldest supported version once nothing
// can refuse its start, and the first leader raises the Raft state to that version, by the same
// steps as a finalization. The old release can neither run beside such a node nor open its data
// again.
//
// # New fields
//
// A new field is optional, takes no bytes when empty, and nothing may set it before the upgrade is
// finalized. Data without the field therefore keeps its encoding. The tag "since" names the version
// that introduces the field:
//
//	Region string `since:"3" number:"1"`             // in message.Message or message.State
//	Region string `since:"3" json:"region,omitzero"` // at any depth of a Raft command or snapshot
//
// Until then, the WAL and the stores refuse a message or a state that sets the field
// (Tracker.CheckFields), and package raftstate refuses such a command. Both APIs turn the error,
// ErrNotFinalized, into a problem, so a field that comes from a request needs no check of its own.
// Code that sets a field unasked must consult Tracker.Current, or its writes fail until the upgrade
// is finalized. A field of the snapshot may be set only by a command that needs its version.
//
// The same holds for a new value of an existing field, if the field's type implements Versioned.
//
// # Rules for all data
//
//  1. Until Tracker.Current has reached a version, code writes exactly what the previous release
//     writes. For anything but a field, such as a new kind of key, the writer checks that itself.
//     The exception is a hint that the previous release ignores, and is right without.
//  2. Code reads an encoding whatever Tracker.Current returns. Finalizing does not rewrite stored
//     data, so the reader of a stored encoding outlives the writer.
//  3. A node calls Tracker.Raise before it handles data of a higher version, whether the data comes
//     from its Raft state, another node or a backup. Raise records the version on disk first.
//
// Because of the third rule, the file FORMAT is never lower than the version of any data in the
// data directory, even after a crash. A binary reads that file before it opens anything else, and
// so never mistakes a newer encoding for corruption.
package compat
