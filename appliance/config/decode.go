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
	location     func(*yaml.Node) string // returns file:line, or the name of the environment variable
	problems     *Problems
	keyLocations map[string]string // the place where each key is set
}

func (d *decoder) addProblem(n *yaml.Node, path, format string, args ...any) {
	d.problems.add(d.location(n), path, format, args...)
}

func isNull(n *yaml.Node) bool { return n.Kind == yaml.ScalarNode && n.Tag == "!!null" }

// decodeValue decodes n into v. Keys that n does not mention keep their values from the lower layers.
func (d *decoder) decodeValue(n *yaml.Node, v reflect.Value, path string, allowAuto bool) {
	if n.Kind == yaml.AliasNode {
		n = n.Alias
	}
	if isNull(n) {
		return
	}
	switch v = reflect.Indirect(v); v.Kind() {
	case reflect.Struct:
		d.decodeSection(n, v, path)
	case reflect.Map:
		d.decodeMap(n, v, path)
	case reflect.Slice:
		d.decodeList(n, v, path)
	default:
		d.decodeScalar(n, v, path, allowAuto)
	}
}

var keyPattern = regexp.MustCompile(`^[\w.-]{1,64}$`)

// forEachPair visits the keys of a mapping, and reports each that is repeated.
func (d *decoder) forEachPair(
	n *yaml.Node, path, expected string, visit func(key string, keyNode, value *yaml.Node),
) {
	if n.Kind != yaml.MappingNode {
		d.addProblem(n, path, "is %s; write %s", describeNode(n), expected)
		return
	}
	firstLine := map[string]int{}
	for i := 0; i+1 < len(n.Content); i += 2 {
		k := n.Content[i]
		if k.Kind != yaml.ScalarNode || !keyPattern.MatchString(k.Value) { // the message does not quote it: it may be a secret
			d.addProblem(k, path, "a key is not a name; write key: value, with a space after the colon")
			continue
		}
		if line, seen := firstLine[k.Value]; seen {
			d.addProblem(k, joinKey(path, k.Value), "is set twice, first in line %d; keep one of them", line)
			continue
		}
		firstLine[k.Value] = k.Line
		visit(k.Value, k, n.Content[i+1])
	}
}

func (d *decoder) decodeSection(n *yaml.Node, v reflect.Value, path string) {
	if provider, ok := v.Addr().Interface().(*Provider); ok && !d.decodeProviderChannel(n, provider, path) {
		return
	}
	fields := applicableFields(v)
	d.forEachPair(n, path, "its keys, indented below it", func(key string, keyNode, value *yaml.Node) {
		fullKey := joinKey(path, key)
		i := slices.IndexFunc(fields, func(f field) bool { return f.key == key })
		if i < 0 {
			d.addProblem(keyNode, fullKey, "%s", unknownKeyMessage(v, path, key))
			return
		}
		f := fields[i]
		if !isNull(value) {
			d.keyLocations[fullKey] = d.location(keyNode)
		}
		if f.tag.Get("form") == "json" && !isNull(value) {
			v.FieldByIndex(f.index).SetString(d.decodeJSON(value, fullKey))
			return
		}
		if f.tag.Get("lines") != "" {
			d.recordLineLocations(value, fullKey)
		}
		d.decodeValue(value, v.FieldByIndex(f.index), fullKey, isAuto(f.tag))
	})
}

// decodeProviderChannel reads the channel of a sender ahead of its other keys, as these depend on it. It
// reports whether they can be read.
func (d *decoder) decodeProviderChannel(n *yaml.Node, provider *Provider, path string) bool {
	if n.Kind != yaml.MappingNode {
		return true // section reports it
	}
	keyNode := n
	for i := 0; i+1 < len(n.Content); i += 2 {
		if n.Content[i].Value == "channel" {
			keyNode = n.Content[i]
			d.decodeValue(n.Content[i+1], reflect.ValueOf(&provider.Channel), joinKey(path, "channel"), false)
		}
	}
	channel, _ := message.ParseChannel(provider.Channel)
	switch {
	case provider.Channel == "":
		d.addProblem(keyNode, joinKey(path, "channel"), "is empty; %s", channelHint)
	case !channel.HasProviders():
		d.addProblem(keyNode, joinKey(path, "channel"), "%s is not a channel with senders; %s",
			quoteExcerpt(provider.Channel), channelHint)
	}
	return channel.HasProviders()
}

// recordLineLocations notes where each line of a value stands. Only a block (|) keeps them apart.
func (d *decoder) recordLineLocations(n *yaml.Node, key string) {
	for line := 1; line <= 1+strings.Count(n.Value, "\n"); line++ {
		lineNode := n
		if n.Style&yaml.LiteralStyle != 0 {
			lineNode = &yaml.Node{Line: n.Line + line}
		}
		d.keyLocations[lineKey(key, line)] = d.location(lineNode)
	}
}

func lineKey(key string, line int) string { return fmt.Sprint(key, ":", line) }

// decodeMap decodes a map. Plans and senders from lower layers stay, with all values that n does not
// mention. Any other map, such as the list of nodes, is replaced as a whole.
func (d *decoder) decodeMap(n *yaml.Node, v reflect.Value, path string) {
	merged, hasSections := reflect.MakeMap(v.Type()), isSectionMap(v.Type())
	for name, element := range v.Seq2() { // the map is not changed in place, because copies of a configuration share it
		if hasSections {
			merged.SetMapIndex(name, element)
		}
	}
	d.forEachPair(n, path, "names with their values, for example {1: \"10.0.0.1:7000\"}", func(key string, keyNode, value *yaml.Node) {
		name, element := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
		if err := setFromText(name, key, false); err != nil {
			d.addProblem(keyNode, joinKey(path, key), "the key is %v", err)
			return
		}
		if existing := merged.MapIndex(name); existing.IsValid() {
			element.Set(existing)
		} else if hasSections {
			if element.Kind() == reflect.Pointer {
				element.Set(reflect.New(element.Type().Elem()))
			}
			applyDefaults(reflect.Indirect(element))
		}
		d.keyLocations[joinKey(path, key)] = d.location(keyNode)
		d.decodeValue(value, element, joinKey(path, key), false)
		merged.SetMapIndex(name, element)
	})
	v.Set(merged)
}

func (d *decoder) decodeList(n *yaml.Node, v reflect.Value, path string) {
	if n.Kind != yaml.SequenceNode {
		d.addProblem(n, path, "is %s; write a list, for example [a, b]", describeNode(n))
		return
	}
	list := reflect.MakeSlice(v.Type(), len(n.Content), len(n.Content))
	for i, item := range n.Content {
		if isSection(v.Type().Elem()) {
			d.decodeValue(item, list.Index(i), path, false)
		} else {
			d.decodeScalar(item, list.Index(i), path, false)
		}
	}
	v.Set(list)
}

// decodeScalar decodes a single value. A problem may quote the value, because it is never a secret:
// secrets are strings, and any string is valid.
func (d *decoder) decodeScalar(n *yaml.Node, v reflect.Value, path string, allowAuto bool) {
	if n.Kind == yaml.AliasNode {
		n = n.Alias
	}
	if n.Kind != yaml.ScalarNode {
		d.addProblem(n, path, "is %s; write a single value", describeNode(n))
		return
	}
	parsed := reflect.New(v.Type()).Elem()
	if err := setFromText(parsed, n.Value, allowAuto); err != nil {
		hint := ""
		if allowAuto {
			hint = ", or auto"
		}
		d.addProblem(n, path, "%s is %v%s", quoteExcerpt(n.Value), err, hint)
		return
	}
	v.Set(parsed)
}

func quoteExcerpt(text string) string {
	if r := []rune(text); len(r) > 40 {
		text = string(r[:40]) + "…"
	}
	return fmt.Sprintf("%q", text)
}

func describeNode(n *yaml.Node) string {
	switch n.Kind {
	case yaml.MappingNode:
		return "a group of keys"
	case yaml.SequenceNode:
		return "a list"
	}
	return "a single value"
}
