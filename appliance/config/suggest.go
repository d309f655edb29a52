package config

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
)

// unknownKeyMessage says what is wrong with a key that a section does not have.
func unknownKeyMessage(section reflect.Value, path, key string) string {
	for _, f := range schemaFields(section.Type()) {
		if f.key == key {
			return fmt.Sprintf("unknown key for a sender of channel %s; it is one of channel %s",
				section.FieldByName("Channel"), f.channel)
		}
	}
	return "unknown key; " + suggestKey(path, key, applicableFields(section))
}

// suggestKey suggests the most similar key in this section, or the same key in another one.
// Otherwise it lists the keys of this section.
func suggestKey(path, key string, section []field) string {
	keys := make([]string, len(section))
	for i, f := range section {
		keys[i] = f.key
	}
	if suggestion := closestMatch(key, keys); suggestion != "" {
		return "did you mean " + joinKey(path, suggestion) + "?"
	}
	for _, l := range leaves(new(defaults())) {
		if strings.HasSuffix(l.Key, "."+key) {
			return "did you mean " + l.Key + "?"
		}
	}
	return "known here: " + strings.Join(keys, ", ")
}

// closestMatch returns the candidate that the user has probably meant by word, or "" if no candidate is
// similar enough.
func closestMatch(word string, candidates []string) string {
	best, limit := "", max(2, len(word)/3)+1
	for _, c := range slices.Sorted(slices.Values(candidates)) {
		if d := editDistance(word, c); d < limit {
			best, limit = c, d
		}
	}
	return best
}

func editDistance(a, b string) int {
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
			substitution := diagonal
			if a[i] != b[j] {
				substitution++
			}
			diagonal = row[j+1]
			row[j+1] = min(row[j]+1, diagonal+1, substitution)
		}
	}
	return row[len(b)]
}
