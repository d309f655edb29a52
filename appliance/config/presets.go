package config

import (
	"maps"
	"reflect"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"forebay/sink/channel/gateway"
	"forebay/wal/message"
)

// applyPresets fills in the settings of each HTTP provider that names a preset. It runs after all
// configuration files and environment variables have been read. A setting from any of those sources
// therefore overrides the preset's value.
//
// Applying a preset a second time changes nothing. This matters when the output of Config.YAML,
// which already includes the preset's values, is loaded again.
func (l *loader) applyPresets() {
	for name, provider := range l.cfg.Providers {
		// Skip an unknown preset here, because Validate reports it.
		if text, exists := gateway.Preset(provider.HTTP.Preset); exists {
			l.applyPreset(provider, joinKeyPath(providersConfigKey, name), text)
		}
	}
}

// applyPreset copies the preset's values into provider, except for the keys that a configuration
// file or an environment variable has set. Headers and rules are merged instead, so an operator who
// adds a header or rule does not lose the preset's headers and rules. The section argument is the
// provider's configuration key.
func (l *loader) applyPreset(provider *Provider, section string, text []byte) {
	var document yaml.Node
	if err := yaml.Load(text, &document); err != nil {
		panic("config: cannot parse a built-in preset: " + err.Error())
	}
	location := "preset " + provider.HTTP.Preset
	d := yamlDecoder{locationOf: func(*yaml.Node) string { return location },
		problems: &l.problems, keyLocations: map[string]string{}}
	preset := Provider{Channel: message.ChannelHTTP.String()}
	presetValue, providerValue := reflect.ValueOf(&preset).Elem(), reflect.ValueOf(provider).Elem()
	d.decodeValue(document.Content[0], presetValue, section, false)

	l.copyUnsetKeys(providerValue, presetValue, section, d.keyLocations)
	settings := &provider.HTTP
	for name, value := range preset.HTTP.Headers {
		isSameHeader := func(other string) bool { return strings.EqualFold(name, other) }
		if !slices.ContainsFunc(slices.Collect(maps.Keys(settings.Headers)), isSameHeader) {
			settings.Headers[name] = value
		}
	}
	settings.Rules = appendPresetRules(settings.Rules, preset.HTTP.Rules)
	settings.Reports.Rules = appendPresetRules(settings.Reports.Rules, preset.HTTP.Reports.Rules)
}

// copyUnsetKeys copies each key of a section that the preset has set and no other source has. A
// subsection is copied key by key.
func (l *loader) copyUnsetKeys(
	provider, preset reflect.Value, section string, presetLocations map[string]string,
) {
	for _, f := range fieldsValidInSection(preset) {
		key := joinKeyPath(section, f.configKey)
		to, from := provider.FieldByIndex(f.index), preset.FieldByIndex(f.index)
		switch {
		case presetLocations[key] == "":
		case from.Kind() == reflect.Struct:
			l.copyUnsetKeys(to, from, key, presetLocations)
		case l.sources.keyLocations[key] == "":
			to.Set(from)
			l.sources.keyLocations[key] = presetLocations[key]
		}
	}
}

// appendPresetRules appends the preset's rules after the operator's rules. The first matching rule
// wins, so the operator's rules take precedence.
func appendPresetRules(rules, presetRules []gateway.Rule) []gateway.Rule {
	for _, rule := range presetRules {
		isSameRule := func(other gateway.Rule) bool { return reflect.DeepEqual(rule, other) }
		if !slices.ContainsFunc(rules, isSameRule) {
			rules = append(rules, rule)
		}
	}
	return rules
}
