package stop

import (
	"cmp"
	"encoding/binary"
	"slices"

	"forebay/wal/message"
)

// allModes has the values of Cutoff.Mode.
var allModes = [...]message.Mode{0, message.LiveOnly, message.TestOnly}

// extendCutoff makes s cover exactly the messages that it or an earlier cutoff covers.
func (s *Stop) extendCutoff(earlier *Stop) {
	var lastIDs []message.ID
	for _, id := range slices.Concat(s.Cutoff.LastIDs, earlier.Cutoff.LastIDs) {
		if !slices.ContainsFunc(lastIDs, func(other message.ID) bool { return other.Node() == id.Node() }) {
			candidates := []message.ID{s.lastCovered(id), earlier.lastCovered(id)}
			lastIDs = append(lastIDs, slices.MaxFunc(candidates, compareAcceptance))
		}
	}

	s.Cutoff = &Cutoff{ClientRef: s.Cutoff.ClientRef, Mode: s.Cutoff.Mode, LastIDs: lastIDs}
	if earlier.At.After(s.At) {
		s.At = earlier.At
	}
}

// lastCovered returns the last ID that s covers, of the node that has issued id.
func (s *Stop) lastCovered(id message.ID) message.ID {
	for _, last := range s.Cutoff.LastIDs {
		if last.Node() == id.Node() {
			return last
		}
	}
	const versionAndMaxCounter = 0x7fff // a UUIDv7 has them after 48 bits of milliseconds
	binary.BigEndian.PutUint64(id[:], uint64(max(s.At.UnixMilli()-1, 0))<<16|versionAndMaxCounter)
	return id
}

// compareAcceptance orders two IDs of one node. It ignores the rest of an ID, which differs for an
// event's deliveries and for a fallback.
func compareAcceptance(a, b message.ID) int {
	return cmp.Or(cmp.Compare(a.UnixMilli(), b.UnixMilli()), cmp.Compare(a.Counter(), b.Counter()))
}

// coversCutoff reports whether s covers every message that had been accepted before another cutoff.
func (s *Stop) coversCutoff(other *Stop) bool {
	if s.Cutoff.Mode != 0 && s.Cutoff.Mode != other.Cutoff.Mode {
		return false
	}
	for _, id := range other.Cutoff.LastIDs {
		if !s.IsAfter(id) {
			return false
		}
	}
	// The clocks decide only if other lacks the last ID of a node.
	hasAllNodes := len(other.Cutoff.LastIDs) >= max(len(s.Cutoff.LastIDs), 1)
	return hasAllNodes || !other.At.After(s.At)
}
