//go:build !system

package appliancetest

import "forebay/wal/badgerfile"

// A node preallocates over 100 MiB, which is most of the cost of starting it on tmpfs. Only the
// system tier fills disks, so nodes in the test process skip that step in the default tier.
func init() { badgerfile.SkipPreallocation = true }
