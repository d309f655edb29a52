package config

import (
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"forebay/wal/message"
)

// decoder applies one YAML document, and reports all its problems at once. It goes no deeper than
// the schema, so an alias that contains itself does no harm.
type decoder struct {
	at       func(*yaml.Node) string // returns file:line, or the name of the environment variable
	problems *Problems
	where    map[string]string // the place where each key is set
}

func (d *decoder) fail(n *yaml.Node, path, format string, args ...any) {
	d.problems.add(d.at(n), path, format, args...)
}

func isNull(n *yaml.Node) bool { return n.Kind == yaml.ScalarNode && n.Tag == "!!null" }

// value decodes n into v. Keys that n does not mention keep their values from the lower layers.
func (d *decoder) value(n *yaml.Node, v reflect.Value, path string, auto bool) {
	if n.Kind == yaml.AliasNode {
		n = n.Alias
	}
	if isNull(n) {
		return
	}
	switch v = reflect.Indirect(v); v.Kind() {
	case reflect.Struct:
		d.section(n, v, path)
	case reflect.Map:
		d.named(n, v, path)
	case reflect.Slice:
		d.list(n, v, path)
	default:
		d.scalar(n, v, path, auto)
	}
}

var keyPattern = regexp.MustCompile(`^[\w.-]{1,64}$`)

// pairs visits the keys of a mapping, and reports each that is repeated.
func (d *decoder) pairs(
	n *yaml.Node, path, want string, visit func(key string, at, value *yaml.Node),
) {
	if n.Kind != yaml.MappingNode {
		d.fail(n, path, "is %s; write %s", describe(n), want)
		return
	}
	first := map[string]int{}
	for i := 0; i+1 < len(n.Content); i += 2 {
		k := n.Content[i]
		if k.Kind != yaml.ScalarNode || !keyPattern.MatchString(k.Value) { // the message does not quote it: it may be a secret
			d.fail(k, path, "a key is not a name; write key: value, with a space after the colon")
			continue
		}
		if line, seen := first[k.Value]; seen {
			d.fail(k, join(path, k.Value), "is set twice, first in line %d; keep one of them", line)
			continue
		}
		first[k.Value] = k.Line
		visit(k.Value, k, n.Content[i+1])
	}
}

func (d *decoder) section(n *yaml.Node, v reflect.Value, path string) {
	if s, is := v.Addr().Interface().(*Sender); is && !d.channelOf(n, s, path) {
		return
	}
	fields := keysOf(v)
	d.pairs(n, path, "its keys, indented below it", func(key string, at, value *yaml.Node) {
		full := join(path, key)
		i := slices.IndexFunc(fields, func(f field) bool { return f.key == key })
		if i < 0 {
			d.fail(at, full, "%s", unknownKey(v, path, key))
			return
		}
		f := fields[i]
		if !isNull(value) {
			d.where[full] = d.at(at)
		}
		if f.tag.Get("form") == "json" && !isNull(value) {
			v.FieldByIndex(f.index).SetString(d.json(value, full))
			return
		}
		if f.tag.Get("lines") != "" {
			d.locateLines(value, full)
		}
		d.value(value, v.FieldByIndex(f.index), full, isAuto(f.tag))
	})
}

// channelOf reads the channel of a sender ahead of its other keys, as these depend on it. It
// reports whether they can be read.
func (d *decoder) channelOf(n *yaml.Node, s *Sender, path string) bool {
	if n.Kind != yaml.MappingNode {
		return true // section reports it
	}
	at := n
	for i := 0; i+1 < len(n.Content); i += 2 {
		if n.Content[i].Value == "channel" {
			at = n.Content[i]
			d.value(n.Content[i+1], reflect.ValueOf(&s.Channel), join(path, "channel"), false)
		}
	}
	channel, _ := message.ParseChannel(s.Channel)
	switch {
	case s.Channel == "":
		d.fail(at, join(path, "channel"), "is empty; %s", writeChannel)
	case !channel.HasProviders():
		d.fail(at, join(path, "channel"), "%s is not a channel with senders; %s",
			excerpt(s.Channel), writeChannel)
	}
	return channel.HasProviders()
}

// locateLines notes where each line of a value stands. Only a block (|) keeps them apart.
func (d *decoder) locateLines(n *yaml.Node, key string) {
	for line := 1; line <= 1+strings.Count(n.Value, "\n"); line++ {
		at := n
		if n.Style&yaml.LiteralStyle != 0 {
			at = &yaml.Node{Line: n.Line + line}
		}
		d.where[lineOf(key, line)] = d.at(at)
	}
}

func lineOf(key string, line int) string { return fmt.Sprint(key, ":", line) }

// named decodes a map. Plans and senders from lower layers stay, with all values that n does not
// mention. Any other map, such as the list of nodes, is replaced as a whole.
func (d *decoder) named(n *yaml.Node, v reflect.Value, path string) {
	merged, sections := reflect.MakeMap(v.Type()), isSectionMap(v.Type())
	for name, element := range v.Seq2() { // the map is not changed in place, because copies of a configuration share it
		if sections {
			merged.SetMapIndex(name, element)
		}
	}
	d.pairs(n, path, "names with their values, for example {1: \"10.0.0.1:7000\"}", func(key string, at, value *yaml.Node) {
		name, element := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
		if err := setText(name, key, false); err != nil {
			d.fail(at, join(path, key), "the key is %v", err)
			return
		}
		if known := merged.MapIndex(name); known.IsValid() {
			element.Set(known)
		} else if sections {
			if element.Kind() == reflect.Pointer {
				element.Set(reflect.New(element.Type().Elem()))
			}
			defaultsOf(reflect.Indirect(element))
		}
		d.where[join(path, key)] = d.at(at)
		d.value(value, element, join(path, key), false)
		merged.SetMapIndex(name, element)
	})
	v.Set(merged)
}

func (d *decoder) list(n *yaml.Node, v reflect.Value, path string) {
	if n.Kind != yaml.SequenceNode {
		d.fail(n, path, "is %s; write a list, for example [a, b]", describe(n))
		return
	}
	list := reflect.MakeSlice(v.Type(), len(n.Content), len(n.Content))
	for i, item := range n.Content {
		if isSection(v.Type().Elem()) {
			d.value(item, list.Index(i), path, false)
		} else {
			d.scalar(item, list.Index(i), path, false)
		}
	}
	v.Set(list)
}

// scalar decodes a single value. A problem may quote the value, because it is never a secret:
// secrets are strings, and any string is valid.
func (d *decoder) scalar(n *yaml.Node, v reflect.Value, path string, auto bool) {
	if n.Kind == yaml.AliasNode {
		n = n.Alias
	}
	if n.Kind != yaml.ScalarNode {
		d.fail(n, path, "is %s; write a single value", describe(n))
		return
	}
	read := reflect.New(v.Type()).Elem()
	if err := setText(read, n.Value, auto); err != nil {
		hint := ""
		if auto {
			hint = ", or auto"
		}
		d.fail(n, path, "%s is %v%s", excerpt(n.Value), err, hint)
		return
	}
	v.Set(read)
}

func excerpt(text string) string {
	if r := []rune(text); len(r) > 40 {
		text = string(r[:40]) + "…"
	}
	return fmt.Sprintf("%q", text)
}

func describe(n *yaml.Node) string {
	switch n.Kind {
	case yaml.MappingNode:
		return "a group of keys"
	case yaml.SequenceNode:
		return "a list"
	}
	return "a single value"
}
