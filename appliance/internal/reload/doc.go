// Package reload applies configuration changes to a running node.
//
// The configuration files are the source of truth, with two exceptions. A key that needs a restart
// keeps its running value until the restart. Cluster-wide settings take the values that the cluster
// has committed through Raft (cluster.go). If a key's value in the files differs from the value in
// effect, the node's status lists the key as drift. Plans can also be changed through the admin
// API, and the last write wins (plans.go).
//
// Each version in the configuration history records the effective configuration and the contents of
// the files (history.go). A change to either creates a new version, even if only a comment changed.
// A rollback restores the file contents and then reloads them like any other change (rollback.go),
// so the rollback survives a restart. The recorded contents may include secrets, so they never
// leave the data directory except in a rollback.
//
// An fsnotify event triggers a reload. As a fallback for file systems without events, the files are
// also polled every few seconds, and a change found by polling is reported as an anomaly (see
// Reloader.Run).
//
// A change is validated as a whole and then applied in steps. If a step fails, all steps are
// undone, so that one consistent configuration is always in effect (change.go).
package reload
