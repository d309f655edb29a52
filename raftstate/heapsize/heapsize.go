// Package heapsize estimates the memory that a value takes, so that a budget can charge for it.
package heapsize

import (
	"reflect"
	"time"
)

// These constants describe the maps of Go 1.24 and later on 64-bit machines; see the package
// comment of internal/runtime/maps.
const (
	mapHeaderBytes = 96  // the map, its directory and its first table
	slotsPerGroup  = 8   // even the smallest map has a whole group of slots
	maxInlineBytes = 128 // a larger element is allocated separately
	pointerBytes   = 8
)

// Of returns an upper bound, in bytes, for the heap that value refers to, including the unused
// space in allocations, slices and maps. The size is found by reflection, so a field that is added
// to a stored type is charged without further work. value must not contain a cycle.
//
// The bound holds for slices and maps that have only grown. Neither gives memory back, so code that
// removes many elements must store a new slice or map.
func Of(value any) int64 { return referencedBytes(reflect.ValueOf(value)) }

func referencedBytes(v reflect.Value) (bytes int64) {
	switch v.Kind() {
	case reflect.String:
		return OfAllocation(v.Len())
	case reflect.Pointer, reflect.Interface:
		if v.IsNil() {
			return 0
		}
		return OfAllocation(typeSize(v.Elem().Type())) + referencedBytes(v.Elem())
	case reflect.Struct:
		if v.Type() == reflect.TypeFor[time.Time]() { // all times share a few locations
			return 0
		}
		for i := range v.NumField() {
			bytes += referencedBytes(v.Field(i))
		}
	case reflect.Slice:
		// Appending can leave a slice with twice the capacity that it needs.
		return OfAllocation(2*v.Len()*typeSize(v.Type().Elem())) + bytesReferencedByElements(v)
	case reflect.Array:
		return bytesReferencedByElements(v)
	case reflect.Map:
		bytes = mapSize(v.Type(), v.Len())
		for entries := v.MapRange(); entries.Next(); {
			bytes += referencedBytes(entries.Key()) + referencedBytes(entries.Value())
		}
	}
	return bytes
}

func bytesReferencedByElements(list reflect.Value) (bytes int64) {
	if list.Type().Elem().Kind() == reflect.Uint8 {
		return 0
	}
	for i := range list.Len() {
		bytes += referencedBytes(list.Index(i))
	}
	return bytes
}

// mapSize returns an upper bound for the size of a map with n entries, without the data that the
// entries refer to. An empty map counts as nil, because a snapshot does not distinguish the two.
func mapSize(t reflect.Type, n int) (bytes int64) {
	if n == 0 {
		return 0
	}
	elementSize := typeSize(t.Elem())
	if elementSize > maxInlineBytes {
		bytes, elementSize = int64(n)*OfAllocation(elementSize), pointerBytes
	}
	slots := slotsPerGroup
	if n > slotsPerGroup {
		slots = n * 16 / 7 // a map doubles when it is 7/8 full
	}
	const controlBytesPerSlot = 1
	slotSize := controlBytesPerSlot + typeSize(t.Key()) + elementSize
	return bytes + mapHeaderBytes + OfAllocation(slots*slotSize)
}

// typeSize returns the size of a value of type t. Large structs are rounded up, so that adding a
// field seldom changes what they are charged.
func typeSize(t reflect.Type) int {
	const step = 64
	if size := int(t.Size()); size <= step {
		return size
	}
	return roundUp(int(t.Size()), step)
}

// OfAllocation returns an upper bound for the heap that an allocation of n bytes takes. Go rounds
// each allocation up to a size class, which adds 16 bytes or a fifth at most.
func OfAllocation(n int) int64 { return int64(roundUp(n+n/5, 16)) }

func roundUp(n, step int) int { return (n + step - 1) / step * step }
