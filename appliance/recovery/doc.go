// Package recovery keeps the parts of a data directory together: the log, the replicated state and
// the embedded store. It backs them up, restores and replaces them, and refuses a start that finds
// less than the last one left.
//
//	what a start checks, and notes for the next    guard.go, inventory.go
//	backup, and restore of all parts or one        backup.go
//	whether a message is missing                   audit.go
package recovery
