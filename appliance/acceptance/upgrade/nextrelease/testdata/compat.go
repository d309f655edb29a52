package compat

import "sync/atomic"

// Next is the format version that the simulated release introduces.
const Next = NEXT_FORMAT

func Supported() Range { return Range{Oldest: PREVIOUS_FORMAT, Newest: Next} }

// nodeTracker is global, so that the simulated release needs few edits. A real release passes the
// Tracker in the Config of each component.
var nodeTracker atomic.Pointer[Tracker]

func OpenTracker(dataDir string, supported Range) (*Tracker, error) {
	t, err := openNodeTracker(dataDir, supported)
	nodeTracker.Store(t)
	return t, err
}

// MayWriteNext reports whether this node may write the new encodings.
func MayWriteNext() bool {
	t := nodeTracker.Load()
	return t != nil && t.Current() >= Next
}
