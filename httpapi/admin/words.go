package admin

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

const (
	longestValue = 80 // characters of a value in words; the record has the whole body beside them
	longestList  = 3  // items; of longer lists the words have only the number
)

// what says in words what a request asks for, such as "change account acme (tier: basic)". It uses
// only what may be logged.
func (x *request) what() string {
	words := strings.Fields(x.words)
	for i, word := range words {
		name, inPath := strings.CutPrefix(word, ":")
		if !inPath {
			continue
		}
		words[i] = hidden
		if slices.Contains(strings.Fields(pathShown), name) {
			words[i] = inWords(x.param(name))
		}
	}
	var members []string
	for _, name := range slices.Sorted(maps.Keys(x.shownBody)) {
		members = append(members, strings.ReplaceAll(name, "_", " ")+": "+inWords(x.shownBody[name]))
	}
	if len(members) > 0 {
		words = append(words, "("+strings.Join(members, ", ")+")")
	}
	return strings.Join(words, " ")
}

// inWords returns a value of JSON as people read it.
func inWords(value any) string {
	switch v := value.(type) {
	case nil:
		return "none"
	case bool:
		if v {
			return "yes"
		}
		return "no"
	case float64:
		return fmt.Sprintf("%.15g", v)
	case []any:
		if len(v) == 0 || len(v) > longestList {
			return fmt.Sprint(len(v), " items")
		}
		var items []string
		for _, item := range v {
			items = append(items, inWords(item))
		}
		return strings.Join(items, " ")
	}
	text := []rune(fmt.Sprint(value))
	switch {
	case len(text) == 0:
		return "none"
	case len(text) > longestValue:
		return string(text[:longestValue]) + hidden
	}
	return string(text)
}
