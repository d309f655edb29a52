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

// TestChannelsAreNamedEverywhere compares the table of channels with all lists of them that can't
// be made from it. Whoever adds a channel learns from this test where else it must be named.
func TestChannelsAreNamedEverywhere(t *testing.T) {
	t.Parallel()
	all, senders := message.Channel.Valid, message.Channel.HasProviders
	reported := message.Channel.HasDeliveryReports
	for _, place := range []struct {
		file, list string // the first group of the pattern has the names, each time it is found
		has        func(message.Channel) bool
	}{
		{"raftstate/account/plan.go", `json:"channels,omitzero" oneof:"(.*?)"`, all},
		{"httpapi/openapi.yaml", `enum: \[(archive, .*)\]`, all},
		{"httpapi/openapi.yaml", `provider: \{.*description: "(.*) only\.`, senders},
		{"httpapi/admin/shapes.yaml", `enum: \[(archive, .*)\]`, all},
		{"appliance/cmd/forebay/help.txt", `--channel (archive, .*) \(default`, all},
		{"web/static/index.html", `(?s)id="find-channel"(.*?)</select>`, all},
		{"sink/postgres/migrations/0001_messages.sql", `IS NULL AND channel (.*);`, reported},
		{"sink/postgres/list.go", `IS NULL AND channel (.*?) AND`, reported},
		{"sink/postgres/reports.go", `IS NULL AND channel (.*?) AND`, reported},
	} {
		text := readText(t, "../"+place.file)
		lists := regexp.MustCompile(place.list).FindAllStringSubmatch(text, -1)
		if len(lists) == 0 {
			t.Errorf("%s has nothing like %s any more", place.file, place.list)
		}
		for _, list := range lists {
			wantChannels(t, place.file, list[1], place.has)
		}
	}

	wantChannels(t, "breaker.Names", strings.Join(breaker.BuiltinNames, " "), message.Channel.HasConfigSection)
	var sections []string
	for f := range reflect.TypeFor[config.Channels]().Fields() {
		sections = append(sections, f.Tag.Get("yaml"))
	}
	wantChannels(t, "config.Channels", strings.Join(sections, " "), message.Channel.HasConfigSection)
	var settings []string
	for f := range reflect.TypeFor[config.Provider]().Fields() {
		settings = append(settings, f.Tag.Get("channel"))
	}
	wantChannels(t, "config.Sender", strings.Join(settings, " "), senders)
}

// wantChannels wants a text to name the channels that have a trait, and no others.
func wantChannels(t *testing.T, where, text string, has func(message.Channel) bool) {
	t.Helper()
	words := regexp.MustCompile(`\w+`).FindAllString(text, -1)
	named := func(c message.Channel) bool { return slices.Contains(words, c.String()) }
	got, want := message.ChannelNames(named), message.ChannelNames(has)
	if !slices.Equal(got, want) {
		t.Errorf("%s names the channels %v, want %v", where, got, want)
	}
}
