// Package reload applies configuration changes to a running node.
//
// The configuration files are the source of truth, with two exceptions: a key that needs a restart
// keeps its running value until then, and cluster-wide settings take the values that the cluster
// has committed through Raft (cluster.go). The status reports keys whose values in the files differ
// from the values in effect as drift. Plans can also be changed through the admin API, and the last
// write wins (plans.go).
//
// Each version in the history records the effective configuration and the contents of the files
// (history.go). A change to either creates a new version, even if only a comment changed. A
// rollback restores the file contents and then reloads them like any other change (rollback.go), so
// it survives a restart. The contents may include secrets, so a rollback is the only way in which
// they leave the data directory.
//
// An fsnotify event triggers a reload. As a fallback for file systems without events, the files are
// also polled every few seconds, and a change found that way is reported as an anomaly (see
// Reloader.Run).
//
// A change is validated as a whole and then applied in steps. If a step fails, all steps are
// undone, so that one consistent configuration is always in effect (change.go).
package reload
