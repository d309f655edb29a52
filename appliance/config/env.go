package config

import (
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

// LookupEnv returns the value of the named variable in environ, or "" if it is unset. If the
// variable appears more than once, the last value wins, as in a shell.
func LookupEnv(environ []string, name string) string {
	for _, entry := range slices.Backward(environ) {
		if value, ok := strings.CutPrefix(entry, name+"="); ok {
			return value
		}
	}
	return ""
}

// EnvVarName returns the environment variable that overrides key, such as FOREBAY_BUFFER_CAPACITY
// for buffer.capacity.
func EnvVarName(key string) string {
	return "FOREBAY_" + strings.ToUpper(strings.ReplaceAll(key, ".", "_"))
}

// nonConfigEnvVars have the FOREBAY_ prefix but do not set a configuration key.
var nonConfigEnvVars = []string{"FOREBAY_CONFIG", "FOREBAY_KEY", "FOREBAY_URL"}

// These patterns recognize the service link variables that Kubernetes sets in a pod for every
// Service in its namespace. A Service named forebay-http produces variables that start with
// FOREBAY_HTTP_. Some names, such as FOREBAY_CHANNELS_EMAIL_PORT, could be either a service link or
// a configuration key, and only the value distinguishes them.
var (
	kubernetesLinkNamePattern = regexp.MustCompile(
		`^FOREBAY_(.*_)?(SERVICE_HOST|SERVICE_PORT(_.*)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)$`)
	kubernetesLinkValuePattern = regexp.MustCompile(`^(tcp|udp|sctp)://`)
)

// applyEnvVars applies each FOREBAY_ environment variable on top of the configuration loaded so
// far. An empty variable counts as unset, because Docker Compose passes unset variables as empty
// strings.
func (l *loader) applyEnvVars(environ []string) {
	vars := map[string]string{}
	for _, entry := range environ {
		name, value, _ := strings.Cut(entry, "=")
		isServiceLink := kubernetesLinkNamePattern.MatchString(name) ||
			strings.HasSuffix(name, "_PORT") && kubernetesLinkValuePattern.MatchString(value)
		if strings.HasPrefix(name, "FOREBAY_") && !isServiceLink && !slices.Contains(nonConfigEnvVars, name) {
			vars[name] = value
		}
	}
	// Apply the variables in sorted order. FOREBAY_RATE_LIMITING_PLANS, which sets whole plans,
	// then comes before the longer names that each override one key of a plan.
	for _, name := range slices.Sorted(maps.Keys(vars)) {
		if vars[name] != "" {
			l.applyEnvVar(name, vars[name])
		}
	}
}

func (l *loader) applyEnvVar(name, value string) {
	for key := range removedSettings {
		if EnvVarName(key) == name {
			l.sources.keyLocations[key] = name // for removalWarnings
			return
		}
	}
	keyByEnvVar := map[string]string{EnvVarName(plansConfigKey): plansConfigKey, EnvVarName(providersConfigKey): providersConfigKey}
	isFlowYAML := keyByEnvVar[name] != ""
	for _, leaf := range leafSettingsOf(&l.cfg) {
		keyByEnvVar[EnvVarName(leaf.Key)] = leaf.Key
		if kind := leaf.value.Kind(); EnvVarName(leaf.Key) == name {
			isFlowYAML = kind == reflect.Slice || kind == reflect.Map
		}
	}
	key, known := keyByEnvVar[name]
	if !known {
		l.reportUnknownEnvVar(name, keyByEnvVar)
		return
	}
	location := func(*yaml.Node) string { return name }
	node := &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: value}
	if isFlowYAML {
		var document yaml.Node
		if err := yaml.Load([]byte(value), &document); err != nil || len(document.Content) == 0 {
			l.problems.add(name, key, "is not valid YAML; write a list as [a, b] and a map as "+
				"{name: value}")
			return
		}
		node = document.Content[0]
	}
	for _, part := range slices.Backward(strings.Split(key, ".")) {
		node = &yaml.Node{Kind: yaml.MappingNode, Content: []*yaml.Node{{Kind: yaml.ScalarNode, Value: part}, node}}
	}
	l.applyConfigSource(node, location)
}

func (l *loader) reportUnknownEnvVar(name string, keyByEnvVar map[string]string) {
	if suggestion := closestMatch(name, slices.Collect(maps.Keys(keyByEnvVar))); suggestion != "" && editDistance(name, suggestion) <= 2 {
		l.problems.add(name, "", "unknown variable; did you mean %s?", suggestion)
		return
	}
	for _, key := range keyByEnvVar {
		if section, _, nested := strings.Cut(key, "."); nested && strings.HasPrefix(name, EnvVarName(section)+"_") {
			l.problems.add(name, "", "unknown variable: %s has no such key", section)
			return
		}
	}
}
