package message

import (
	"fmt"
	"slices"
)

// Priority is the urgency of a message. The WAL has a separate queue for each priority. Messages
// with a numerically lower Priority are sent first.
type Priority uint8

// The priorities. The numbers are part of every ID; never renumber them.
const (
	Critical Priority = 0
	High     Priority = 1
	Normal   Priority = 2
	Low      Priority = 3

	NumPriorities = 4 // the number of priorities
)

var priorityNames = [NumPriorities]string{"critical", "high", "normal", "low"}

func (p Priority) String() string {
	if p < NumPriorities {
		return priorityNames[p]
	}
	return fmt.Sprintf("priority(%d)", uint8(p))
}

// ParsePriority returns the priority with the given name, and false if there is none.
func ParsePriority(name string) (Priority, bool) {
	i := slices.Index(priorityNames[:], name)
	return Priority(max(i, 0)), i >= 0
}
