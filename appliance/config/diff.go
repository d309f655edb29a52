package config

import (
	"reflect"
	"strings"
)

// Change is a key with its value before and after. Secrets are redacted.
type Change struct {
	Key    string `json:"key"`
	Old    string `json:"old"`
	New    string `json:"new"`
	Reason string `json:"reason,omitzero"` // why it could not change
}

// Diff lists the keys whose values differ, with secrets redacted. For the keys of a tier or sender
// that was added or removed, Old or New is empty. A key also differs if the file that it names
// does.
func Diff(from, to Config) (changes []Change) {
	if reflect.DeepEqual(from, to) { // this is the usual case, and the status asks every second
		return nil
	}
	before, after := leavesByKey(&from), leavesByKey(&to)
	for i, l := range append(leaves(&from), leaves(&to)...) {
		oldLeaf, inBefore := before[l.Key]
		newLeaf, inAfter := after[l.Key]
		switch {
		case i >= len(before) && inBefore, inBefore && inAfter && oldLeaf.equal(newLeaf): // the key is listed already, or its value is the same
		case l.Key == "database.url" && from.Database.URLFile+to.Database.URLFile != "": // this is a copy of a file's content
		default:
			c := Change{Key: l.Key}
			if inBefore {
				c.Old = oldLeaf.Text()
			}
			if inAfter {
				c.New = newLeaf.Text()
			}
			if inBefore && inAfter && c.Old == c.New {
				c.Old, c.New = strings.TrimSpace(c.Old+" (old content)"), strings.TrimSpace(c.New+" (new content)")
			}
			changes = append(changes, c)
		}
	}
	return changes
}

func leavesByKey(c *Config) map[string]Leaf {
	all := map[string]Leaf{}
	for _, l := range leaves(c) {
		all[l.Key] = l
	}
	return all
}

// equal reports whether two leaves have the same value, and name files with the same content.
func (l Leaf) equal(other Leaf) bool {
	if l.value.Kind() == reflect.Slice && l.value.Len()+other.value.Len() == 0 {
		return true // one of the two may be nil, which is no difference here
	}
	return reflect.DeepEqual(l.value.Interface(), other.value.Interface()) &&
		(l.fileContent == nil || l.value.String() == "" || *l.fileContent == *other.fileContent)
}

// NeedsRestart reports whether a new value of a key has no effect until the next start.
func NeedsRestart(key string) bool { return leavesByKey(&Config{})[key].ChangeMode == "restart" }

// WithRunningValues returns c with the values that running has for some keys, and with the content of the
// files that these name. It is for keys that wait for a restart; none of them belongs to a plan or
// a sender.
func (c Config) WithRunningValues(running Config, keys []Change) Config {
	to, from := leavesByKey(&c), leavesByKey(&running)
	for _, k := range keys {
		to[k.Key].value.Set(from[k.Key].value)
		if content := to[k.Key].fileContent; content != nil {
			*content = *from[k.Key].fileContent
		}
	}
	return c
}
