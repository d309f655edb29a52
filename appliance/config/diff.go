package config

import (
	"reflect"
	"regexp"
	"slices"
	"strings"
)

// Change is one key's old and new value. Secrets are redacted.
type Change struct {
	Key string `json:"key"`
	Old string `json:"old"`
	New string `json:"new"`
	// Why the change was not applied; empty if it was applied.
	NotAppliedReason string `json:"reason,omitzero"`
}

// Diff lists the keys whose values differ between from and to, with secrets redacted. Change.Old is
// empty for the keys of an added plan or provider, and Change.New is empty for the keys of a
// removed one. A key whose value is a file name is also listed if the file's content has changed.
func Diff(from, to Config) (changes []Change) {
	// Diff is called every second to build the node's status, and there are usually no changes.
	// Return early in that case.
	if reflect.DeepEqual(from, to) {
		return nil
	}
	oldLeaves, newLeaves := leafSettingsByKey(&from), leafSettingsByKey(&to)
	for i, l := range append(leafSettingsOf(&from), leafSettingsOf(&to)...) {
		oldLeaf, existedBefore := oldLeaves[l.Key]
		newLeaf, existsAfter := newLeaves[l.Key]
		switch {
		// Skip a key that the loop has already visited as part of the old configuration. Also skip
		// a key whose value has not changed.
		case i >= len(oldLeaves) && existedBefore, existedBefore && existsAfter && oldLeaf.equal(newLeaf):
		// Skip database.url if either configuration loads it from database.url_file. The change is
		// then reported under database.url_file.
		case l.Key == "database.url" && from.Database.URLFile+to.Database.URLFile != "":
		default:
			c := Change{Key: l.Key}
			if existedBefore {
				c.Old = oldLeaf.Text()
			}
			if existsAfter {
				c.New = newLeaf.Text()
			}
			if existedBefore && existsAfter && c.Old == c.New {
				c.Old, c.New = strings.TrimSpace(c.Old+" (old content)"), strings.TrimSpace(c.New+" (new content)")
			}
			changes = append(changes, c)
		}
	}
	return changes
}

func leafSettingsByKey(c *Config) map[string]SettingKeyValue {
	leafByKey := map[string]SettingKeyValue{}
	for _, l := range leafSettingsOf(c) {
		leafByKey[l.Key] = l
	}
	return leafByKey
}

// equal reports whether two settings have the same value. If the value is a file name, the content
// of the files must also be the same.
func (l SettingKeyValue) equal(other SettingKeyValue) bool {
	if l.value.Kind() == reflect.Slice && l.value.Len()+other.value.Len() == 0 {
		return true // treat nil and empty slices as equal
	}
	return reflect.DeepEqual(l.value.Interface(), other.value.Interface()) &&
		(l.fileContent == nil || l.value.String() == "" || *l.fileContent == *other.fileContent)
}

// NeedsRestart reports whether a change to key takes effect only after a restart.
func NeedsRestart(key string) bool { return leafSettingsByKey(&Config{})[key].ChangeMode == "restart" }

// IsSameExceptCredentials reports whether the URLs of d and other differ at most in the user and
// the password. Such a change needs no restart.
func (d Database) IsSameExceptCredentials(other Database) bool {
	return d.URL != "" && other.URL != "" &&
		withoutCredentials(d.URL.Reveal()) == withoutCredentials(other.URL.Reveal())
}

var (
	urlPartsPattern = regexp.MustCompile(`(?s)^postgres(?:ql)?://(?:[^@/?]*@)?([^?]*)\??(.*)`)
	dsnPairPattern  = regexp.MustCompile(`(?s)[A-Za-z_.]+\s*=\s*(?:'(?:[^'\\]|\\.)*'|(?:\\.|[^\s\\])*)`)
)

// withoutCredentials returns the parts of a connection string, in either of libpq's formats, other
// than the user and the password.
func withoutCredentials(url string) string {
	var parts []string
	if match := urlPartsPattern.FindStringSubmatch(url); match != nil {
		parts = append(strings.Split(match[2], "&"), match[1])
	} else {
		parts = dsnPairPattern.FindAllString(url, -1)
	}
	return strings.Join(slices.DeleteFunc(parts, func(part string) bool {
		key, _, _ := strings.Cut(part, "=")
		key = strings.TrimSpace(key)
		return part == "" || (key != part && (key == "user" || key == "password"))
	}), "\x00")
}

// WithChangesReverted returns a copy of c with the given changes undone: each changed key is reset
// to its value in the running configuration. If a key names a file, the file's loaded content is
// reset too. Callers use this to hold back changes that need a restart. The keys must not belong to
// a plan or a provider.
func (c Config) WithChangesReverted(running Config, changes []Change) Config {
	to, from := leafSettingsByKey(&c), leafSettingsByKey(&running)
	for _, k := range changes {
		to[k.Key].value.Set(from[k.Key].value)
		if content := to[k.Key].fileContent; content != nil {
			*content = *from[k.Key].fileContent
		}
	}
	return c
}
