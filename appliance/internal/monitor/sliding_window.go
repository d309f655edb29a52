package monitor

import (
	"iter"
	"time"
)

const slotsPerWindow = 60

// slidingWindow holds named counts for each sixtieth of a period that ends now.
type slidingWindow[T any] struct {
	length time.Duration
	slots  [slotsPerWindow]struct { // a ring
		start  time.Time
		byName map[string]T
	}
}

// windowStart returns the earliest time that a window of the given length counts.
func windowStart(length time.Duration, now time.Time) time.Time {
	width := length / slotsPerWindow
	return now.Truncate(width).Add(width - length)
}

// slotAt returns the counts for the time t, or nil if t has left the window. A time in the future
// counts as now.
func (w *slidingWindow[T]) slotAt(t, now time.Time) map[string]T {
	if t.After(now) {
		t = now
	}
	width := w.length / slotsPerWindow
	start := t.Truncate(width)
	if now.Sub(start) >= w.length {
		return nil
	}
	slot := &w.slots[uint64(start.UnixNano()/int64(width))%slotsPerWindow]
	if !slot.start.Equal(start) {
		slot.start, slot.byName = start, map[string]T{}
	}
	return slot.byName
}

// last yields the counts of each slot that began less than d ago.
func (w *slidingWindow[T]) last(d time.Duration) iter.Seq2[string, T] {
	return func(yield func(string, T) bool) {
		now := time.Now()
		for _, slot := range &w.slots {
			if age := now.Sub(slot.start); age < 0 || age >= d { // the clock can be set back
				continue
			}
			for name, counts := range slot.byName {
				if !yield(name, counts) {
					return
				}
			}
		}
	}
}
