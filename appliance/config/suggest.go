package config

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
)

// unknownKey says what is wrong with a key that a section does not have.
func unknownKey(section reflect.Value, path, key string) string {
	for _, f := range fieldsOf(section.Type()) {
		if f.key == key {
			return fmt.Sprintf("unknown key for a sender of channel %s; it is one of channel %s",
				section.FieldByName("Channel"), f.channel)
		}
	}
	return "unknown key; " + suggestKey(path, key, keysOf(section))
}

// suggestKey suggests the most similar key in this section, or the same key in another one.
// Otherwise it lists the keys of this section.
func suggestKey(path, key string, section []field) string {
	keys := make([]string, len(section))
	for i, f := range section {
		keys[i] = f.key
	}
	if near := nearest(key, keys); near != "" {
		return "did you mean " + join(path, near) + "?"
	}
	for _, l := range leaves(new(defaults())) {
		if strings.HasSuffix(l.Key, "."+key) {
			return "did you mean " + l.Key + "?"
		}
	}
	return "known here: " + strings.Join(keys, ", ")
}

// nearest returns the candidate that the user has probably meant by word, or "" if no candidate is
// similar enough.
func nearest(word string, candidates []string) string {
	best, limit := "", max(2, len(word)/3)+1
	for _, c := range slices.Sorted(slices.Values(candidates)) {
		if d := distance(word, c); d < limit {
			best, limit = c, d
		}
	}
	return best
}

func distance(a, b string) int {
	if len(a) > 100 {
		return 100 // too long for a misspelt key
	}
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := range len(a) {
		diagonal := row[0]
		row[0] = i + 1
		for j := range len(b) {
			change := diagonal
			if a[i] != b[j] {
				change++
			}
			diagonal = row[j+1]
			row[j+1] = min(row[j]+1, diagonal+1, change)
		}
	}
	return row[len(b)]
}
