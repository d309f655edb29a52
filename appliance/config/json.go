package config

import (
	"github.com/go-json-experiment/json/jsontext"
	"go.yaml.in/yaml/v4"
)

// maxJSON also ends an alias that contains itself.
const maxJSON = 16 << 10

// json decodes a value of any form, for a field with the tag form:"json", and returns it as JSON.
// A text is JSON already.
func (d *decoder) json(n *yaml.Node, path string) string {
	value := jsontext.Value(n.Value)
	if n.Kind != yaml.ScalarNode {
		value = appendJSON(nil, n)
	}
	switch {
	case len(value) > maxJSON:
		d.fail(n, path, "is too long; write at most %d bytes", maxJSON)
	case len(value) > 0 && !value.IsValid():
		d.fail(n, path, `is not valid; write keys with values, for example {invoice: "4711"}`)
	}
	return string(value)
}

// appendJSON keeps the order of keys, and numbers as they are written.
func appendJSON(text []byte, n *yaml.Node) []byte {
	switch {
	case len(text) > maxJSON:
		return text
	case n.Kind == yaml.AliasNode:
		return appendJSON(text, n.Alias)
	case isNull(n):
		return append(text, "null"...)
	case n.Kind == yaml.ScalarNode && n.Tag != "!!str" && jsontext.Value(n.Value).IsValid():
		return append(text, n.Value...)
	case n.Kind == yaml.ScalarNode:
		return appendString(text, n.Value)
	case n.Kind == yaml.SequenceNode:
		text = append(text, '[')
		for i, item := range n.Content {
			if i > 0 {
				text = append(text, ',')
			}
			text = appendJSON(text, item)
		}
		return append(text, ']')
	}
	text = append(text, '{')
	for i := 0; i+1 < len(n.Content); i += 2 {
		if i > 0 {
			text = append(text, ',')
		}
		text = append(appendString(text, n.Content[i].Value), ':')
		text = appendJSON(text, n.Content[i+1])
	}
	return append(text, '}')
}

func appendString(text []byte, s string) []byte {
	text, _ = jsontext.AppendQuote(text, s) // YAML is valid UTF-8
	return text
}
