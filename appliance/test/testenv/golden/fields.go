package golden

import (
	"maps"
	"reflect"
	"strings"
	"testing"
	"time"

	"forebay/wal/compat"
)

// FieldCounts says how many struct fields each format version has introduced.
type FieldCounts map[compat.Version]int

// CheckFieldCounts counts the encoded fields of the values' types and of the types nested in them,
// so that a new field without the tag "since" fails the test. The expected counts are not in a
// golden file, because `make generate` must not be able to accept such a field.
func CheckFieldCounts(tb testing.TB, want FieldCounts, values ...any) {
	tb.Helper()
	got, seen := FieldCounts{}, map[reflect.Type]bool{}
	for _, v := range values {
		got.add(reflect.TypeOf(v), compat.V1, seen)
	}
	if !maps.Equal(got, want) {
		tb.Errorf("fields by format version: got %v, want %v. A new field needs the tag "+
			`since:"N", with a version that is not released yet; see package wal/compat. `+
			"Change only the count of that version.", got, want)
	}
}

// add counts the fields in t, which is the type of a field of version since.
func (counts FieldCounts) add(t reflect.Type, since compat.Version, seen map[reflect.Type]bool) {
	if get, hasGet := reflect.PointerTo(t).MethodByName("Get"); hasGet && encodesItself(t) {
		t = get.Type.Out(0) // a table.Map
	}
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		counts.add(t.Elem(), since, seen)
	case reflect.Struct:
		if seen[t] {
			return
		}
		seen[t] = true
		defer delete(seen, t) // each use of a type counts, but recursion must end
		for _, field := range fieldsByMemberName(t) {
			version := max(since, compat.FieldVersion(field))
			counts[version]++
			counts.add(field.Type, version, seen)
		}
	}
}

// isOmittedAt reports whether a field's member is absent from all JSON of the given version.
func isOmittedAt(version compat.Version, field reflect.StructField) bool {
	return compat.FieldVersion(field) > version &&
		strings.Contains(field.Tag.Get("json"), ",omitzero")
}

// FillNewFields sets the fields that are newer than compat.V1 in the struct that pointer points to,
// and in the structs that it already contains. A test then covers such fields without naming them.
func FillNewFields(pointer any) { fill(reflect.ValueOf(pointer), false) }

func fill(v reflect.Value, isNew bool) {
	switch kind := v.Kind(); {
	case isNew && v.Type() == reflect.TypeFor[time.Time]():
		v.Set(reflect.ValueOf(time.UnixMilli(1).UTC()))
	case kind == reflect.Struct:
		for field, value := range v.Fields() {
			if field.Type != reflect.PointerTo(v.Type()) { // the recursion would never end
				fill(value, isNew || compat.FieldVersion(field) > compat.V1)
			}
		}
	case kind == reflect.Pointer && !v.IsNil():
		fill(v.Elem(), isNew)
	case kind == reflect.Slice && v.Len() > 0, kind == reflect.Array:
		fill(v.Index(0), isNew)
	case !isNew:
	case kind == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v, isNew)
	case kind == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v, isNew)
	case v.Type() == reflect.TypeFor[map[string]string]():
		v.Set(reflect.ValueOf(map[string]string{"new": "new"}))
	case kind == reflect.String:
		v.SetString("new")
	case kind == reflect.Bool:
		v.SetBool(true)
	default:
		v.Set(reflect.ValueOf(1).Convert(v.Type()))
	}
}
