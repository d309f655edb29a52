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

// TestChannelListsAreComplete checks the hand-written lists of channels, in documents, SQL and
// struct tags, against the channels defined in package message. When a channel is added, this test
// shows where else it must be listed.
func TestChannelListsAreComplete(t *testing.T) {
	t.Parallel()
	all, withProviders := message.Channel.Valid, message.Channel.HasProviders
	withReports := message.Channel.HasDeliveryReports
	for _, tc := range []struct {
		file, list string // list is a regular expression whose first group captures the channel names
		predicate  func(message.Channel) bool
	}{
		{"raftstate/account/plan.go", `json:"channels,omitzero" oneof:"(.*?)"`, all},
		{"httpapi/openapi.yaml", `enum: \[(archive, .*)\]`, all},
		{"httpapi/openapi.yaml", `provider: \{.*description: "(.*) only\.`, withProviders},
		{"httpapi/admin/shapes.yaml", `enum: \[(archive, .*)\]`, all},
		{"appliance/cmd/forebay/help.txt", `--channel delivery channel: (archive, .*) \(default`, all},
		{"web/static/index.html", `(?s)id="filter-channel"(.*?)</select>`, all},
		{"sink/postgres/migrations/0001_messages.sql", `IS NULL AND channel (.*);`, withReports},
		{"sink/postgres/verify.go", `IS NULL AND channel (.*?) AND`, withReports},
		{"sink/postgres/reports.go", `IS NULL AND channel (.*?) AND`, withReports},
	} {
		text := readText(t, "../"+tc.file)
		lists := regexp.MustCompile(tc.list).FindAllStringSubmatch(text, -1)
		if len(lists) == 0 {
			t.Errorf("%s no longer matches %s", tc.file, tc.list)
		}
		for _, list := range lists {
			checkChannelList(t, tc.file, list[1], tc.predicate)
		}
	}

	checkChannelList(t, "breaker.BuiltinNames", strings.Join(breaker.BuiltinNames, " "), message.Channel.HasConfigSection)
	var sections []string
	for f := range reflect.TypeFor[config.Channels]().Fields() {
		sections = append(sections, f.Tag.Get("yaml"))
	}
	checkChannelList(t, "config.Channels", strings.Join(sections, " "), message.Channel.HasConfigSection)
	var settings []string
	for f := range reflect.TypeFor[config.Provider]().Fields() {
		settings = append(settings, f.Tag.Get("channel"))
	}
	checkChannelList(t, "config.Provider", strings.Join(settings, " "), withProviders)
}

// checkChannelList checks that text names exactly the channels that satisfy the predicate.
func checkChannelList(t *testing.T, where, text string, predicate func(message.Channel) bool) {
	t.Helper()
	words := regexp.MustCompile(`\w+`).FindAllString(text, -1)
	named := func(c message.Channel) bool { return slices.Contains(words, c.String()) }
	got, want := message.ChannelNames(named), message.ChannelNames(predicate)
	if !slices.Equal(got, want) {
		t.Errorf("%s: got channels %v, want %v", where, got, want)
	}
}
