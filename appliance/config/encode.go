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

// AnnotatedYAML returns the complete configuration as YAML, with secrets redacted. Each explicitly
// set value is followed by a YAML comment that says where the value was set.
func (c Config) AnnotatedYAML(s ValueSources) string {
	var b strings.Builder
	var enclosingSections []string // the sections that enclose the previous line
	for _, l := range leafSettingsOf(&c) {
		parts := strings.Split(l.Key, ".")
		sections, key := parts[:len(parts)-1], parts[len(parts)-1]
		commonDepth := 0
		for commonDepth < len(enclosingSections) && commonDepth < len(sections) &&
			enclosingSections[commonDepth] == sections[commonDepth] {
			commonDepth++
		}
		for i := commonDepth; i < len(sections); i++ {
			fmt.Fprintf(&b, "%s%s:\n", strings.Repeat("  ", i), sections[i])
		}
		enclosingSections = sections
		value := l.Text()
		if l.value.Kind() == reflect.String {
			// Every escape sequence that strconv.Quote produces is also valid in a double-quoted
			// YAML string.
			value = strconv.Quote(value)
		}
		fmt.Fprintf(&b, "%s%s: %s", strings.Repeat("  ", len(sections)), key, value)
		if location := s.Location(l.Key); location != "" {
			b.WriteString("  # " + location)
		}
		b.WriteByte('\n')
	}
	return b.String()
}

// YAML returns the configuration in the form that ParseRecorded reads, with secrets redacted.
func (c Config) YAML() string { return c.AnnotatedYAML(ValueSources{}) }

// ToMap returns the configuration as nested maps for JSON encoding, with secrets redacted.
// Durations and sizes are strings.
func (c Config) ToMap() (tree map[string]any) {
	if err := yaml.Load([]byte(c.YAML()), &tree); err != nil {
		panic("config: cannot parse the generated YAML: " + err.Error())
	}
	return tree
}

// Text returns the leaf's value in configuration file syntax, with secrets redacted.
func (l SettingKeyValue) Text() string {
	if hasAutoDefault(l.tag) && toFloat(l.value) == AutoValue {
		return "auto"
	}
	return formatValue(l.value)
}

// formatValue is the inverse of setFromText. It writes lists and maps in YAML flow style.
func formatValue(v reflect.Value) string {
	switch x := v.Interface().(type) {
	case time.Duration:
		return FormatDuration(x)
	case account.Duration:
		return FormatDuration(time.Duration(x))
	case float64:
		return strconv.FormatFloat(x, 'f', -1, 64)
	case map[uint16]string:
		var parts []string
		for _, k := range slices.Sorted(maps.Keys(x)) {
			parts = append(parts, fmt.Sprintf(`"%d": %q`, k, x[k]))
		}
		return "{" + strings.Join(parts, ", ") + "}"
	case map[string]string:
		var parts []string
		for _, k := range slices.Sorted(maps.Keys(x)) {
			parts = append(parts, fmt.Sprintf("%q: %q", k, x[k]))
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
			parts[i] = formatValue(v.Index(i))
			if !isSection(v.Type().Elem()) {
				parts[i] = strconv.Quote(parts[i])
			}
		}
		return "[" + strings.Join(parts, ", ") + "]"
	}
	if isSection(v.Type()) {
		var parts []string
		for _, f := range schemaFields(v.Type()) {
			field := v.FieldByIndex(f.index)
			if field.IsZero() && strings.HasSuffix(f.tag.Get("yaml"), ",omitempty") {
				continue
			}
			text := formatValue(field)
			if field.Kind() != reflect.Slice {
				text = strconv.Quote(text)
			}
			parts = append(parts, f.configKey+": "+text)
		}
		return "{" + strings.Join(parts, ", ") + "}"
	}
	return fmt.Sprint(v.Interface())
}
