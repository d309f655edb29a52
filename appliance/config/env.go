package config

import (
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

// Lookup returns the value of a variable. If the variable is set more than once, the last value
// counts, as in a shell.
func Lookup(environ []string, name string) string {
	for _, entry := range slices.Backward(environ) {
		if value, ok := strings.CutPrefix(entry, name+"="); ok {
			return value
		}
	}
	return ""
}

func VariableName(key string) string {
	return "FOREBAY_" + strings.ToUpper(strings.ReplaceAll(key, ".", "_"))
}

var otherVariables = []string{"FOREBAY_CONFIG", "FOREBAY_KEY", "FOREBAY_URL"} // they have our prefix but belong to no key

// linkVariables are the names of the variables that Kubernetes sets in a pod for each service of
// its namespace. Those for a service called forebay-http begin with FOREBAY_HTTP_. Such a name, for
// example FOREBAY_CHANNELS_EMAIL_PORT, may also be that of a key's variable; then the value shows
// which of the two it is.
var (
	linkVariables = regexp.MustCompile(
		`^FOREBAY_(.*_)?(SERVICE_HOST|SERVICE_PORT(_.*)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)$`)
	linkAddress = regexp.MustCompile(`^(tcp|udp|sctp)://`)
)

// environment applies the environment variables: each is a layer of its own. An empty variable
// counts as unset, because compose files pass on unset variables as empty ones.
func (l *loader) environment(environ []string) {
	set := map[string]string{}
	for _, entry := range environ {
		name, value, _ := strings.Cut(entry, "=")
		link := linkVariables.MatchString(name) || strings.HasSuffix(name, "_PORT") && linkAddress.MatchString(value)
		if strings.HasPrefix(name, "FOREBAY_") && !link && !slices.Contains(otherVariables, name) {
			set[name] = value
		}
	}
	for _, name := range slices.Sorted(maps.Keys(set)) { // the variable for all plans comes before those for their keys
		if set[name] != "" {
			l.variable(name, set[name])
		}
	}
}

func (l *loader) variable(name, value string) {
	keys := map[string]string{VariableName(tiersKey): tiersKey, VariableName(sendersKey): sendersKey}
	inline := keys[name] != ""
	for _, leaf := range leaves(&l.cfg) {
		keys[VariableName(leaf.Key)] = leaf.Key
		if kind := leaf.value.Kind(); VariableName(leaf.Key) == name {
			inline = kind == reflect.Slice || kind == reflect.Map
		}
	}
	key, known := keys[name]
	if !known {
		l.unknownVariable(name, keys)
		return
	}
	at := func(*yaml.Node) string { return name }
	node := &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: value}
	if inline {
		var document yaml.Node
		if err := yaml.Load([]byte(value), &document); err != nil || len(document.Content) == 0 {
			l.problems.add(name, key, "cannot be read; write a list as [a, b] and a map as {name: value}")
			return
		}
		node = document.Content[0]
	}
	for _, part := range slices.Backward(strings.Split(key, ".")) {
		node = &yaml.Node{Kind: yaml.MappingNode, Content: []*yaml.Node{{Kind: yaml.ScalarNode, Value: part}, node}}
	}
	l.apply(node, at)
}

func (l *loader) unknownVariable(name string, keys map[string]string) {
	if near := nearest(name, slices.Collect(maps.Keys(keys))); near != "" && distance(name, near) <= 2 {
		l.problems.add(name, "", "unknown variable; did you mean %s?", near)
		return
	}
	for _, key := range keys {
		if section, _, nested := strings.Cut(key, "."); nested && strings.HasPrefix(name, VariableName(section)+"_") {
			l.problems.add(name, "", "unknown variable: %s has no such key", section)
			return
		}
	}
}
