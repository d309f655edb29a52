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
	topLevel = regexp.MustCompile(`(?m)^[^\s#]`) // where a key begins, or whatever else is not indented
	keyStart = regexp.MustCompile(`^[\w-]*`)
)

// salvage applies those top-level keys of a file with invalid YAML that can be read by themselves.
// Their own mistakes are not reported, as they may only follow from the one that is known.
func (l *loader) salvage(name string, content []byte) {
	known := len(l.problems)
	starts := topLevel.FindAllIndex(content, -1)
	for i, start := range starts {
		end := len(content)
		if i+1 < len(starts) {
			end = starts[i+1][0]
		}
		part, above := content[start[0]:end], bytes.Count(content[:start[0]], []byte("\n"))
		var root yaml.Node
		err := yaml.Load(part, &root)
		if err != nil || len(root.Content) == 0 || root.Content[0].Kind != yaml.MappingNode {
			l.sources.unclear = append(l.sources.unclear, string(keyStart.Find(part)))
			continue
		}
		l.apply(root.Content[0], func(n *yaml.Node) string {
			return fmt.Sprintf("%s:%d", name, above+n.Line)
		})
	}
	for _, p := range l.problems[known:] {
		l.sources.unclear = append(l.sources.unclear, p.Key)
	}
	l.problems = l.problems[:known]
}

// identity are the keys that say which appliance this is.
var identity = []string{"node", "environment", "data_dir"}

// Identified reports whether c is the configuration of the same appliance as other. There may be
// mistakes in the files that c was read from, but none may hide a key that says which appliance it
// is.
func (s Sources) Identified(c, other Config) bool {
	for _, key := range identity {
		hides := func(name string) bool { return name == "" || nearest(name, []string{key}) != "" }
		if s.where[key] == "" && slices.ContainsFunc(s.unclear, hides) {
			return false
		}
	}
	return c.Node == other.Node && c.Environment == other.Environment && c.DataDir == other.DataDir
}
