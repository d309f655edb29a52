package sink

import (
	"cmp"
	"slices"
)

// CompareTurns orders the groups of a round robin: alphabetically, but starting after the group
// that was served last, which therefore comes last.
func CompareTurns(a, b, lastServed string) int {
	switch {
	case a > lastServed && b <= lastServed:
		return -1
	case b > lastServed && a <= lastServed:
		return 1
	}
	return cmp.Compare(a, b)
}

// RoundRobin returns the first item of each group, then the second item of each group, and so on.
// The groups are ordered by CompareTurns. Every prefix of the result is thus divided equally among
// the groups, wherever a limit on count or bytes cuts it.
func RoundRobin[T any](items []T, groupOf func(T) string, lastServed string) []T {
	itemsByGroup := map[string][]T{}
	var groups []string
	for _, item := range items {
		group := groupOf(item)
		if itemsByGroup[group] == nil {
			groups = append(groups, group)
		}
		itemsByGroup[group] = append(itemsByGroup[group], item)
	}
	slices.SortFunc(groups, func(a, b string) int { return CompareTurns(a, b, lastServed) })
	result := make([]T, 0, len(items))
	for round := 1; len(groups) > 0; round++ {
		for _, group := range groups {
			result = append(result, itemsByGroup[group][round-1])
		}
		groups = slices.DeleteFunc(groups, func(g string) bool { return len(itemsByGroup[g]) == round })
	}
	return result
}
