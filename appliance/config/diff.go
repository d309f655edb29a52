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
	before, after := byKey(&from), byKey(&to)
	for i, l := range append(leaves(&from), leaves(&to)...) {
		old, was := before[l.Key]
		now, is := after[l.Key]
		switch {
		case i >= len(before) && was, was && is && old.equal(now): // the key is listed already, or its value is the same
		case l.Key == "database.url" && from.Database.URLFile+to.Database.URLFile != "": // this is a copy of a file's content
		default:
			c := Change{Key: l.Key}
			if was {
				c.Old = old.Text()
			}
			if is {
				c.New = now.Text()
			}
			if was && is && c.Old == c.New {
				c.Old, c.New = strings.TrimSpace(c.Old+" (old content)"), strings.TrimSpace(c.New+" (new content)")
			}
			changes = append(changes, c)
		}
	}
	return changes
}

func byKey(c *Config) map[string]Leaf {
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
		(l.content == nil || l.value.String() == "" || *l.content == *other.content)
}

// NeedsRestart reports whether a new value of a key has no effect until the next start.
func NeedsRestart(key string) bool { return byKey(&Config{})[key].Change == "restart" }

// Keeping returns c with the values that running has for some keys, and with the content of the
// files that these name. It is for keys that wait for a restart; none of them belongs to a plan or
// a sender.
func (c Config) Keeping(running Config, keys []Change) Config {
	to, from := byKey(&c), byKey(&running)
	for _, k := range keys {
		to[k.Key].value.Set(from[k.Key].value)
		if content := to[k.Key].content; content != nil {
			*content = *from[k.Key].content
		}
	}
	return c
}
