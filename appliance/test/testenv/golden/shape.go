package golden

import (
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// Shape records the name, options and type of every member that the JSON encoding of v's type can
// have. Go's names and the order of fields are left out, so they can change. v is a value, a
// reflect.Type, or nil for an empty body. Optional fields of later format versions are left out.
//
// For a type that encodes itself, Shape records only the encoding of the zero value. The type's own
// package must record an example.
func (f *File) Shape(name string, v any) {
	switch v := v.(type) {
	case nil:
		f.Value(name, "empty")
	case reflect.Type:
		f.describeType(name, "", v)
	default:
		f.describeType(name, "", reflect.TypeOf(v))
	}
}

// describeType records the type t of the value at path. options has the form ",omitzero".
func (f *File) describeType(path, options string, t reflect.Type) {
	get, hasGet := reflect.PointerTo(t).MethodByName("Get")
	switch kind := t.Kind(); {
	case kind == reflect.Pointer:
		f.describeType(path, options+",nullable", t.Elem())
	case encodesItself(t) && hasGet: // a table.Map
		f.describeType(path, options, reflect.MapOf(get.Type.In(1), get.Type.Out(0)))
	case encodesItself(t):
		f.JSON(path+options+": like", reflect.New(t).Interface())
	case kind == reflect.Map:
		f.describeType(fmt.Sprintf("%s{%s}", path, t.Key().Kind()), options, t.Elem())
	case kind == reflect.Slice:
		f.describeType(path+"[]", options, t.Elem())
	case kind == reflect.Array:
		f.describeType(fmt.Sprintf("%s[%d]", path, t.Len()), options, t.Elem())
	case kind != reflect.Struct:
		f.Value(path+options, kind)
	case f.pathByStruct[t] != "" && t.NumField() > 0:
		f.Value(path+options, "as", f.pathByStruct[t])
	default:
		f.pathByStruct[t] = path
		f.Value(path+options, "object")
		fields := fieldsByMemberName(t)
		for _, name := range slices.Sorted(maps.Keys(fields)) {
			if isOmittedAt(f.version, fields[name]) {
				continue
			}
			options := strings.TrimPrefix(fields[name].Tag.Get("json"), name)
			f.describeType(path+"."+name, options, fields[name].Type)
		}
	}
}

func encodesItself(t reflect.Type) bool {
	hasMethod := func(name string) bool {
		_, ok := reflect.PointerTo(t).MethodByName(name)
		return ok
	}
	return slices.ContainsFunc([]string{"MarshalJSON", "MarshalJSONTo", "MarshalText"}, hasMethod)
}

// fieldsByMemberName returns the encoded fields of a struct, including those of embedded structs.
func fieldsByMemberName(t reflect.Type) map[string]reflect.StructField {
	fields, promoted := map[string]reflect.StructField{}, map[string]reflect.StructField{}
	for field := range t.Fields() {
		name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		switch {
		case field.Anonymous && name == "" && field.Type.Kind() == reflect.Struct:
			maps.Copy(promoted, fieldsByMemberName(field.Type))
		case name != "-" && (field.IsExported() || field.Anonymous):
			fields[cmp.Or(name, field.Name)] = field
		}
	}
	maps.Copy(promoted, fields)
	return promoted
}
