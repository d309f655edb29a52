package config

import (
	"github.com/go-json-experiment/json/jsontext"
	"go.yaml.in/yaml/v4"
)

// maxJSONBytes also ends an alias that contains itself.
const maxJSONBytes = 16 << 10

// decodeJSON decodes a value of any form, for a field with the tag form:"json", and returns it as JSON.
// A text is JSON already.
func (d *decoder) decodeJSON(n *yaml.Node, path string) string {
	value := jsontext.Value(n.Value)
	if n.Kind != yaml.ScalarNode {
		value = appendJSON(nil, n)
	}
	switch {
	case len(value) > maxJSONBytes:
		d.addProblem(n, path, "is too long; write at most %d bytes", maxJSONBytes)
	case len(value) > 0 && !value.IsValid():
		d.addProblem(n, path, `is not valid; write keys with values, for example {invoice: "4711"}`)
	}
	return string(value)
}

// appendJSON keeps the order of keys, and numbers as they are written.
func appendJSON(dst []byte, n *yaml.Node) []byte {
	switch {
	case len(dst) > maxJSONBytes:
		return dst
	case n.Kind == yaml.AliasNode:
		return appendJSON(dst, n.Alias)
	case isNull(n):
		return append(dst, "null"...)
	case n.Kind == yaml.ScalarNode && n.Tag != "!!str" && jsontext.Value(n.Value).IsValid():
		return append(dst, n.Value...)
	case n.Kind == yaml.ScalarNode:
		return appendJSONString(dst, n.Value)
	case n.Kind == yaml.SequenceNode:
		dst = append(dst, '[')
		for i, item := range n.Content {
			if i > 0 {
				dst = append(dst, ',')
			}
			dst = appendJSON(dst, item)
		}
		return append(dst, ']')
	}
	dst = append(dst, '{')
	for i := 0; i+1 < len(n.Content); i += 2 {
		if i > 0 {
			dst = append(dst, ',')
		}
		dst = append(appendJSONString(dst, n.Content[i].Value), ':')
		dst = appendJSON(dst, n.Content[i+1])
	}
	return append(dst, '}')
}

func appendJSONString(dst []byte, s string) []byte {
	dst, _ = jsontext.AppendQuote(dst, s) // YAML is valid UTF-8
	return dst
}
