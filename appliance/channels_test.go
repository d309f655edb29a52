package appliance_test

import (
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"forebay/appliance/config"
	"forebay/raftstate/breaker"
	"forebay/wal/message"
)

// TestChannelListsAreComplete checks that the hand-written lists of channels match the channels
// defined in package message. Such lists appear in documents, SQL and struct tags. When a channel
// is added, this test shows where else the channel must be listed.
func TestChannelListsAreComplete(t *testing.T) {
	t.Parallel()
	isValidChannel, hasProviders := message.Channel.Valid, message.Channel.HasProviders
	hasReports := message.Channel.HasDeliveryReports
	for _, tc := range []struct {
		// The first group of the regular expression listPattern captures the channel names.
		file, listPattern string
		predicate         func(message.Channel) bool
	}{
		{"raftstate/account/plan.go", `json:"channels,omitzero" oneof:"(.*?)"`, isValidChannel},
		{"httpapi/openapi.yaml", `enum: \[(archive, .*)\]`, isValidChannel},
		{"httpapi/openapi.yaml", `provider: &\w+ \{.*description: "(.*) only\.`, hasProviders},
		{"httpapi/admin/shapes.yaml", `enum: \[(archive, .*)\]`, isValidChannel},
		{"appliance/cmd/forebay/help.txt", `--channel delivery channel: (archive, .*) \(default`, isValidChannel},
		{"web/static/index.html", `(?s)id="filter-channel"(.*?)</select>`, isValidChannel},
		{"sink/store/postgres/migrations/0001_messages.sql", `IS NULL AND channel (.*);`, hasReports},
		{"sink/store/postgres/verify.go", `IS NULL AND channel (.*?) AND`, hasReports},
		{"sink/store/postgres/reports.go", `IS NULL AND channel (.*?) AND`, hasReports},
	} {
		text := readText(t, "../"+tc.file)
		listMatches := regexp.MustCompile(tc.listPattern).FindAllStringSubmatch(text, -1)
		if len(listMatches) == 0 {
			t.Errorf("%s no longer matches %s", tc.file, tc.listPattern)
		}
		for _, listMatch := range listMatches {
			checkChannelList(t, tc.file, listMatch[1], tc.predicate)
		}
	}

	checkChannelList(t, "breaker.BuiltinNames", strings.Join(breaker.BuiltinServiceNames, " "),
		message.Channel.HasConfigSection)
	var sections []string
	for f := range reflect.TypeFor[config.Channels]().Fields() {
		sections = append(sections, f.Tag.Get("yaml"))
	}
	checkChannelList(t, "config.Channels", strings.Join(sections, " "), message.Channel.HasConfigSection)
	var settings []string
	for f := range reflect.TypeFor[config.Provider]().Fields() {
		settings = append(settings, f.Tag.Get("channel"))
	}
	checkChannelList(t, "config.Provider", strings.Join(settings, " "), hasProviders)
}

// checkChannelList checks that text names exactly the channels that satisfy the predicate.
func checkChannelList(t *testing.T, location, text string, predicate func(message.Channel) bool) {
	t.Helper()
	words := regexp.MustCompile(`\w+`).FindAllString(text, -1)
	isNamedInText := func(c message.Channel) bool { return slices.Contains(words, c.String()) }
	got, want := message.ChannelNames(isNamedInText), message.ChannelNames(predicate)
	if !slices.Equal(got, want) {
		t.Errorf("%s: got channels %v, want %v", location, got, want)
	}
}
