package config

import (
	"errors"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"
)

// securityKeys lists the keys that identify or protect a node. A key's strictest values are those
// that no edit could make safer, in the form of SettingKeyValue.Text.
// The first matching row applies.
var securityKeys = []struct{ key, strictest *regexp.Regexp }{
	{key: matchWhole(`node|environment|data_dir|database\.url(_file)?`)},
	{key: matchWhole(`(http|cluster)\.(\w*listen|admin_socket|\w+_file)`)},
	{key: matchWhole(`encryption\..*|channels\.proxy_url|.*\.deny_cidrs`)},
	{matchWhole(`.*\.(allow\w+|trusted_proxies|email_headers|frame_ancestors)`),
		matchWhole(`\[\]|false`)},
	{matchWhole(`channels\.bounces\..*|.*\.(app_secret|verify_token)_file`), matchWhole(``)},
	{matchWhole(`.*\.tls`), matchWhole(`starttls|implicit`)},
	{matchWhole(`.*[._]url`), matchWhole(`|https://.*`)},
	{matchWhole(`rate_limiting\.enabled`), matchWhole(`true`)},
}

func matchWhole(pattern string) *regexp.Regexp { return regexp.MustCompile(`^(` + pattern + `)$`) }

// couldBeSafer reports whether l is a security key that does not have its strictest value.
func (l SettingKeyValue) couldBeSafer() bool {
	for _, k := range securityKeys {
		if k.key.MatchString(l.Key) {
			return k.strictest == nil || !k.strictest.MatchString(l.Text())
		}
	}
	return false
}

// CheckFallback returns an error unless a node may run fallback in place of c, which was loaded
// from the invalid files that s describes. Each of securityKeys must either have its strictest
// value in fallback, or be known to have the same value in the files. Nor may the files change
// allowed_countries. The secrets of both configurations must have been read.
func (s ValueSources) CheckFallback(c, fallback Config) error {
	var unreadable, atRisk []string
	for _, key := range s.unreadableKeys {
		unreadable = append(unreadable, intendedKey(key))
	}
	if slices.Contains(unreadable, "") {
		return errors.New("the part that could not be read may change security settings")
	}
	inFiles := leafSettingsByKey(&c)
	for _, l := range leafSettingsOf(&fallback) {
		hidesKey := func(key string) bool { return strings.HasPrefix(l.Key+".", key+".") }
		wanted, exists := inFiles[l.Key]
		isUnchanged := exists && wanted.equal(l) && !slices.ContainsFunc(unreadable, hidesKey)
		// An empty allowed_countries allows everything. Most providers have that value, so it is at
		// risk only if the files mention the key. An unreadable section that does so yields the key
		// in channels.whatsapp; see keysMentionedIn.
		mayLimitCountries := strings.HasSuffix(l.Key, ".allowed_countries") &&
			((exists && !wanted.equal(l)) || slices.Contains(unreadable, l.Key))
		if (!isUnchanged && l.couldBeSafer()) || mayLimitCountries {
			atRisk = append(atRisk, l.Key)
		}
	}
	if len(atRisk) > 0 {
		return fmt.Errorf("the files may change %s", strings.Join(atRisk, ", "))
	}
	return nil
}

// intendedKey returns the key or section that a possibly misspelled key stands for, or "" if it
// resembles none.
func intendedKey(key string) (intended string) {
	t := reflect.TypeFor[Config]()
	for part := range strings.SplitSeq(key, ".") {
		switch {
		case isSectionMap(t): // part names a plan or a provider
			t = t.Elem()
			if t.Kind() == reflect.Pointer {
				t = t.Elem()
			}
		case isSection(t):
			typeByKey := map[string]reflect.Type{}
			for _, f := range schemaFields(t) {
				typeByKey[f.configKey] = t.FieldByIndex(f.index).Type
			}
			part = closestMatch(part, slices.Collect(maps.Keys(typeByKey)))
			if part == "" {
				return ""
			}
			t = typeByKey[part]
		default: // part is inside a value
			return intended
		}
		intended = joinKeyPath(intended, part)
	}
	return intended
}
