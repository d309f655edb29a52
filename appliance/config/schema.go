package config

import (
	"cmp"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"forebay/raftstate/account"
	"forebay/wal/message"
)

const Auto = -1 // stands for a value that the appliance chooses

// field is one key of a section, as described by the tags of its struct field.
type field struct {
	name    string
	key     string
	index   []int
	tag     reflect.StructTag
	channel string // in a Sender: the channel whose key it is; empty for those that all have
}

// fieldsOf returns all keys that a section of this type may have.
func fieldsOf(t reflect.Type) []field {
	if cached, ok := fieldCache.Load(t); ok {
		return slices.Clone(cached.([]field))
	}
	var fields []field
	for _, f := range reflect.VisibleFields(t) { // also those of embedded sections
		key, _, _ := strings.Cut(cmp.Or(f.Tag.Get("yaml"), f.Tag.Get("json")), ",")
		if f.Tag.Get("channel") != "" {
			fields = append(fields, fieldsOfChannel(f)...)
		} else if key != "-" && !f.Anonymous {
			fields = append(fields, field{name: f.Name, key: key, index: f.Index, tag: f.Tag})
		}
	}
	fieldCache.Store(t, slices.Clone(fields))
	return fields
}

// fieldCache maps a reflect.Type to its []field. One reload walks the schema dozens of times.
var fieldCache sync.Map

// fieldsOfChannel returns the keys that a Sender has from the settings of a channel.
func fieldsOfChannel(settings reflect.StructField) (fields []field) {
	for _, f := range fieldsOf(settings.Type) {
		if f.tag.Get("sender") != "-" {
			f.index = slices.Concat(settings.Index, f.index)
			f.channel = settings.Tag.Get("channel")
			fields = append(fields, f)
		}
	}
	return fields
}

// keysOf returns the keys that a section has. A sender has none of other channels.
func keysOf(section reflect.Value) []field {
	return slices.DeleteFunc(fieldsOf(section.Type()), func(f field) bool {
		return f.channel != "" && f.channel != section.FieldByName("Channel").String()
	})
}

func join(path, key string) string {
	if path == "" {
		return key
	}
	return path + "." + key
}

type Leaf struct {
	Key    string // for example rate_limiting.tiers.basic.burst
	Change string // how a change takes effect: live, cluster or restart
	value  reflect.Value
	tag    reflect.StructTag
	// content gets that of the file that the value names. Its field has the same name without File.
	content *message.Secret
}

func (l Leaf) namesFile() bool { return strings.HasSuffix(l.Key, "_file") }

// leaves returns every value of c in the order of the schema. A list counts as one value, and so
// does a map of plain values. All values can be set through their leaves, except those of a tier,
// which are copies.
func leaves(c *Config) []Leaf { return appendLeaves(nil, "", reflect.ValueOf(c).Elem()) }

func appendLeaves(dst []Leaf, path string, v reflect.Value) []Leaf {
	for _, f := range keysOf(v) {
		key, fv := join(path, f.key), v.FieldByIndex(f.index)
		switch {
		case fv.Kind() == reflect.Struct:
			dst = appendLeaves(dst, key, fv)
		case isSectionMap(fv.Type()):
			byName := func(a, b reflect.Value) int { return strings.Compare(a.String(), b.String()) }
			for _, name := range slices.SortedFunc(slices.Values(fv.MapKeys()), byName) {
				section := reflect.New(fv.Type().Elem()).Elem()
				section.Set(fv.MapIndex(name))
				dst = appendLeaves(dst, join(key, name.String()), reflect.Indirect(section))
			}
		default:
			l := Leaf{Key: key, Change: f.tag.Get("change"), value: fv, tag: f.tag}
			owner := v.FieldByIndex(f.index[:len(f.index)-1])
			if content := owner.FieldByName(strings.TrimSuffix(f.name, "File")); l.namesFile() && content.IsValid() {
				l.content = content.Addr().Interface().(*message.Secret)
			}
			dst = append(dst, l)
		}
	}
	return dst
}

// isSection tells the items of a list that have keys from those that are one value, such as
// networks.
func isSection(t reflect.Type) bool { return t.Kind() == reflect.Struct && t.Field(0).IsExported() }

func isSectionMap(t reflect.Type) bool {
	plans := reflect.TypeFor[map[string]account.Plan]()
	senders := reflect.TypeFor[map[string]*Sender]()
	return t == plans || t == senders
}

func setDefaults[Section any](s *Section) { defaultsOf(reflect.ValueOf(s).Elem()) }

func defaultsOf(v reflect.Value) {
	for _, f := range fieldsOf(v.Type()) {
		switch fv := v.FieldByIndex(f.index); fv.Kind() {
		case reflect.Struct:
			defaultsOf(fv)
		case reflect.Map:
			fv.Set(reflect.MakeMap(fv.Type()))
		case reflect.Slice:
			fv.Set(reflect.MakeSlice(fv.Type(), 0, 0))
		default:
			if text, ok := f.tag.Lookup("default"); ok {
				mustSet(fv, text)
			}
		}
	}
}

func mustSet(v reflect.Value, text string) {
	if err := setText(v, text, true); err != nil {
		panic(fmt.Sprintf("config: %q is %v", text, err))
	}
}

func isAuto(tag reflect.StructTag) bool { return tag.Get("default") == "auto" }

func number(v reflect.Value) float64 { return v.Convert(reflect.TypeFor[float64]()).Float() }

// setText parses text into v. If auto is true, the text may also be "auto". The error says how to
// write the value.
func setText(v reflect.Value, text string, auto bool) error {
	if auto && text == "auto" {
		v.SetInt(Auto)
		return nil
	}
	switch p := v.Addr().Interface().(type) {
	case *time.Duration:
		return parse(p, text, ParseDuration)
	case *account.Span:
		return parse((*time.Duration)(p), text, ParseDuration)
	case *message.Size:
		return parse(p, text, message.ParseSize)
	case *netip.Prefix:
		return parse(p, text, parseNetwork)
	case *bool:
		if text != "true" && text != "false" {
			return fmt.Errorf("not true or false")
		}
		*p = text == "true"
	case *int, *uint16:
		n, err := strconv.ParseInt(text, 10, 64)
		if err != nil || strings.Trim(text, "0123456789") != "" {
			return fmt.Errorf("not a whole number; write digits only, for example 1000")
		}
		if port, ok := p.(*uint16); ok && int64(uint16(n)) == n {
			*port = uint16(n)
		} else if ok {
			return fmt.Errorf("not between 1 and 65535")
		} else {
			v.SetInt(n)
		}
	case *float64:
		return parse(p, text, parseFraction)
	default:
		v.SetString(text)
	}
	return nil
}

func parse[T any](into *T, text string, read func(string) (T, error)) (err error) {
	*into, err = read(text)
	return err
}

func (c Config) Leaves() []Leaf { return leaves(&c) }
