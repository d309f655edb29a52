package message

import (
	"fmt"
	"slices"
)

// Priority is a message's importance, and the lane of the log that it waits in. Smaller numbers are
// sent first.
type Priority uint8

// The priorities. The numbers are part of every ID; never renumber them.
const (
	Critical Priority = 0
	High     Priority = 1
	Normal   Priority = 2
	Low      Priority = 3

	NumPriorities = 4 // how many there are
)

var priorityNames = [NumPriorities]string{"critical", "high", "normal", "low"}

func (p Priority) String() string {
	if p < NumPriorities {
		return priorityNames[p]
	}
	return fmt.Sprintf("priority(%d)", uint8(p))
}

func ParsePriority(name string) (Priority, bool) {
	i := slices.Index(priorityNames[:], name)
	return Priority(max(i, 0)), i >= 0
}
