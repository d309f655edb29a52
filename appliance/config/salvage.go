package config

import (
	"bytes"
	"fmt"
	"regexp"
	"slices"

	"go.yaml.in/yaml/v4"
)

// This file is about configuration files with mistakes: what can still be read of them, and whether
// that is enough to know whose they are.

var (
	topLevelLinePattern = regexp.MustCompile(`(?m)^[^\s#]`) // where a key begins, or whatever else is not indented
	leadingKeyPattern   = regexp.MustCompile(`^[\w-]*`)
)

// salvage applies those top-level keys of a file with invalid YAML that can be read by themselves.
// Their own mistakes are not reported, as they may only follow from the one that is known.
func (l *loader) salvage(name string, content []byte) {
	problemCount := len(l.problems)
	starts := topLevelLinePattern.FindAllIndex(content, -1)
	for i, start := range starts {
		end := len(content)
		if i+1 < len(starts) {
			end = starts[i+1][0]
		}
		block, linesAbove := content[start[0]:end], bytes.Count(content[:start[0]], []byte("\n"))
		var root yaml.Node
		err := yaml.Load(block, &root)
		if err != nil || len(root.Content) == 0 || root.Content[0].Kind != yaml.MappingNode {
			l.sources.unreadableKeys = append(l.sources.unreadableKeys, string(leadingKeyPattern.Find(block)))
			continue
		}
		l.applyLayer(root.Content[0], func(n *yaml.Node) string {
			return fmt.Sprintf("%s:%d", name, linesAbove+n.Line)
		})
	}
	for _, p := range l.problems[problemCount:] {
		l.sources.unreadableKeys = append(l.sources.unreadableKeys, p.Key)
	}
	l.problems = l.problems[:problemCount]
}

// identityKeys are the keys that say which appliance this is.
var identityKeys = []string{"node", "environment", "data_dir"}

// IdentifiesSameNode reports whether c is the configuration of the same appliance as other. There may be
// mistakes in the files that c was read from, but none may hide a key that says which appliance it
// is.
func (s Sources) IdentifiesSameNode(c, other Config) bool {
	for _, key := range identityKeys {
		mayHideKey := func(name string) bool { return name == "" || closestMatch(name, []string{key}) != "" }
		if s.keyLocations[key] == "" && slices.ContainsFunc(s.unreadableKeys, mayHideKey) {
			return false
		}
	}
	return c.NodeID == other.NodeID && c.Environment == other.Environment && c.DataDir == other.DataDir
}
