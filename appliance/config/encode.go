package config

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"

	"forebay/raftstate/account"
	"forebay/wal/message"
)

// YAML returns the whole configuration with its secrets redacted. A comment after each value that
// was set says where.
func (c Config) YAML(s Sources) string {
	var b strings.Builder
	var open []string // the sections of the last line
	for _, l := range leaves(&c) {
		parts := strings.Split(l.Key, ".")
		sections, key := parts[:len(parts)-1], parts[len(parts)-1]
		same := 0
		for same < len(open) && same < len(sections) && open[same] == sections[same] {
			same++
		}
		for i := same; i < len(sections); i++ {
			fmt.Fprintf(&b, "%s%s:\n", strings.Repeat("  ", i), sections[i])
		}
		open = sections
		value := l.Text()
		if l.value.Kind() == reflect.String {
			value = strconv.Quote(value) // Go's escapes are a subset of those of YAML's double quotes
		}
		fmt.Fprintf(&b, "%s%s: %s", strings.Repeat("  ", len(sections)), key, value)
		if from := s.Where(l.Key); from != "" {
			b.WriteString("  # " + from)
		}
		b.WriteByte('\n')
	}
	return b.String()
}

// Text returns the configuration as YAML that Parse reads, without secrets.
func (c Config) Text() string { return c.YAML(Sources{}) }

// Tree returns the configuration for JSON, with its secrets redacted. Durations and sizes are
// strings.
func (c Config) Tree() (tree map[string]any) {
	if err := yaml.Load([]byte(c.Text()), &tree); err != nil {
		panic("config: it can't read what it has written: " + err.Error())
	}
	return tree
}

func (l Leaf) Text() string {
	if isAuto(l.tag) && number(l.value) == Auto {
		return "auto"
	}
	return text(l.value)
}

// text is the inverse of setText. It writes lists and maps in YAML's one-line form.
func text(v reflect.Value) string {
	switch x := v.Interface().(type) {
	case time.Duration:
		return FormatDuration(x)
	case account.Span:
		return FormatDuration(time.Duration(x))
	case float64:
		return strconv.FormatFloat(x, 'f', -1, 64)
	case map[uint16]string:
		var parts []string
		for _, k := range slices.Sorted(maps.Keys(x)) {
			parts = append(parts, fmt.Sprintf(`"%d": %q`, k, x[k]))
		}
		return "{" + strings.Join(parts, ", ") + "}"
	case map[string]message.Secret:
		var parts []string
		for _, k := range slices.Sorted(maps.Keys(x)) {
			parts = append(parts, fmt.Sprintf("%q: %q", k, x[k].String()))
		}
		return "{" + strings.Join(parts, ", ") + "}"
	}
	if v.Kind() == reflect.Slice {
		parts := make([]string, v.Len())
		for i := range parts {
			parts[i] = text(v.Index(i))
			if !isSection(v.Type().Elem()) {
				parts[i] = strconv.Quote(parts[i])
			}
		}
		return "[" + strings.Join(parts, ", ") + "]"
	}
	if isSection(v.Type()) {
		var parts []string
		for _, f := range fieldsOf(v.Type()) {
			parts = append(parts, f.key+": "+strconv.Quote(text(v.FieldByIndex(f.index))))
		}
		return "{" + strings.Join(parts, ", ") + "}"
	}
	return fmt.Sprint(v.Interface())
}
