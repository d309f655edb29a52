// Package transfer exports accounts to a JSON file and imports them into a cluster, together with
// their plans, platforms, key hashes and endpoints. packaging/doc/export.md documents the format.
//
//	file.go        the format, whose types are independent of the replicated state's encoding
//	convert.go     conversions between the format's types and the stored types
//	export.go      selecting what to export
//	validate.go    the checks that do not depend on the cluster's state
//	import.go      deciding what to add to the cluster, and what to report
//	operations.go  the admin API
//
// # Guarantees
//
// An import only adds objects. It changes nothing until the whole file has been validated and tried
// on a copy of the state (raftstate.Import). It then takes many small Raft commands, so a crash can
// leave a part of the file imported. Repeating the import adds the rest.
//
// The order of the objects makes a partial import safe. An account's keys come after its quota
// usage and endpoints, and platform keys come last. An imported key can therefore neither exceed a
// quota, nor publish an event that misses an endpoint, nor create an account that the file has.
//
// # Changing the format
//
// Every release must import the files of all earlier releases; testdata has one for each version.
// Unknown fields are rejected, because an ignored field could be a restriction. A new field
// therefore needs a new FileVersion and a new example.
package transfer
