package config

import (
	"bytes"
	"fmt"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v4"
)

// This file handles invalid configuration files. It recovers the configuration keys that can still
// be parsed, and records which keys may be in the rest.

var (
	// topLevelLinePattern matches the start of an unindented line that is not a comment.
	topLevelLinePattern   = regexp.MustCompile(`(?m)^[^\s#]`)
	leadingYAMLKeyPattern = regexp.MustCompile(`^[\w-]*`)
	yamlKeyPattern        = regexp.MustCompile(`(\w+)["' ]*:`)
	yamlCommentPattern    = regexp.MustCompile(`(?m)(^|\s)#.*`)
	// indentedStartPattern matches a text whose first line belongs to no top-level key.
	indentedStartPattern = regexp.MustCompile(`^\s*[ \t]\S`)
)

// applyParsableKeys loads the usable parts of a configuration file that has a YAML syntax error. It
// parses each top-level key separately, and applies the keys that are valid YAML. It reports no
// further problems, because they may just be side effects of the syntax error, which has already
// been reported.
func (l *loader) applyParsableKeys(name string, content []byte) {
	problemCount := len(l.problems)
	keyLineStarts := topLevelLinePattern.FindAllIndex(content, -1)
	if text := yamlCommentPattern.ReplaceAll(content, nil); indentedStartPattern.Match(text) {
		l.sources.unreadableKeys = append(l.sources.unreadableKeys, "")
	}

	for i, start := range keyLineStarts {
		end := len(content)
		if i+1 < len(keyLineStarts) {
			end = keyLineStarts[i+1][0]
		}
		keySection, linesAbove := content[start[0]:end], bytes.Count(content[:start[0]], []byte("\n"))

		var root yaml.Node
		err := yaml.Load(keySection, &root)
		if err != nil || len(root.Content) == 0 || root.Content[0].Kind != yaml.MappingNode {
			l.sources.unreadableKeys = append(l.sources.unreadableKeys,
				keysMentionedIn(keySection)...)
			continue
		}

		l.applyConfigSource(root.Content[0], func(n *yaml.Node) string {
			return fmt.Sprintf("%s:%d", name, linesAbove+n.Line)
		})
	}

	for _, p := range l.problems[problemCount:] {
		l.sources.unreadableKeys = append(l.sources.unreadableKeys, p.unreadableKeys()...)
	}
	l.problems = l.problems[:problemCount]
}

// keysMentionedIn returns the top-level key of a section that is not valid YAML, and every key
// whose name occurs in the section. The syntax error may be that such a key is misplaced.
func keysMentionedIn(section []byte) []string {
	keys := []string{string(leadingYAMLKeyPattern.Find(section))}
	leaves := leafSettingsOf(new(defaultConfig()))
	text := string(yamlCommentPattern.ReplaceAll(section, nil))
	for _, match := range yamlKeyPattern.FindAllStringSubmatch(text, -1) {
		if keys[0] == providersConfigKey && match[1] == "url" {
			continue // a provider's own key, not database.url
		}
		for _, l := range leaves {
			if strings.HasSuffix("."+l.Key, "."+match[1]) {
				keys = append(keys, l.Key)
			}
		}
	}
	return keys
}

// unreadableKeys returns p's key, and the keys that may have been misplaced below it.
func (p Problem) unreadableKeys() []string {
	keys := keysMentionedIn(appendKeyNames([]byte(p.Key), p.skipped))
	keys[0] = p.Key // the rest of the section was decoded
	return keys
}

// appendKeyNames appends " name:" to text for each key under n, which may be nil.
func appendKeyNames(text []byte, n *yaml.Node) []byte {
	if n == nil {
		return text
	}
	for i, child := range n.Content {
		if n.Kind == yaml.MappingNode && i%2 == 0 {
			text = fmt.Appendf(text, " %s:", child.Value)
		}
		text = appendKeyNames(text, child)
	}
	return text
}
