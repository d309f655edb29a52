package config

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"forebay/raftstate/account"
	"forebay/wal/message"
)

// A stored version is the whole configuration, except its secrets.
func TestTextAndParse(t *testing.T) {
	dir := tree(t, map[string]string{"token": "hunter2"})
	c, sources, err := loadText(t, "node: 3\ndatabase: {url: 'postgres://u:hunter2@h/d'}\nhttp: {admin_token_file: "+filepath.Join(dir, "token")+"}\n"+
		"rate_limiting: {plans: {gold: {requests_per_minute: 1, burst: 2, concurrent: 3}}}")
	if err != nil {
		t.Fatal(err)
	}
	if err := c.ReadSecrets(sources); err != nil {
		t.Fatal(err)
	}
	text := c.YAML()
	if strings.Contains(text, "hunter2") {
		t.Errorf("a secret in:\n%s", text)
	}
	again, sources, err := Parse(text, "version 1", c)
	if err != nil {
		t.Fatal(err)
	}
	if err := again.ReadSecrets(sources); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(c, again, networks); diff != "" {
		t.Error(diff)
	}
}

// A version has the address of the proxy as it was then, but for what is secret in it.
func TestParseAddresses(t *testing.T) {
	for _, test := range [][3]message.Secret{ // then, now, back then
		{"", "http://wrong:1", ""},
		{"http://proxy:1", "http://wrong:1", "http://proxy:1"},
		{"http://u:hunter2@proxy:1", "http://u:hunter3@proxy:1", "http://u:hunter3@proxy:1"},
	} {
		then, now := defaults().resolveAuto(GiB), defaults().resolveAuto(GiB)
		then.Channels.ProxyURL, now.Channels.ProxyURL = test[0], test[1]
		if got, _, err := Parse(then.YAML(), "version 1", now); err != nil || got.Channels.ProxyURL != test[2] {
			t.Errorf("%q, now %q: got %q, %v", test[0].Reveal(), test[1].Reveal(), got.Channels.ProxyURL.Reveal(), err)
		}
	}
}

func TestDiffAndKeeping(t *testing.T) {
	from := defaults().resolveAuto(GiB)
	to := from
	to.NodeID, to.Buffer.BatchSize, to.HTTP.AdminTokenFile, to.HTTP.AdminToken = 2, 5, "/t", "hunter2"
	to.RateLimiting.Plans = map[string]account.Plan{"basic": {RequestsPerMinute: 100, Burst: 21, Concurrent: 10, HighestPriority: "high", Mode: "enforce"}, "gold": {RequestsPerMinute: 1, Burst: 1, Concurrent: 1, HighestPriority: "critical", Mode: "shadow"}}
	var keys []string
	for _, c := range Diff(from, to) {
		keys = append(keys, c.Key)
		if strings.Contains(c.Old+c.New, "hunter2") {
			t.Errorf("a secret: %+v", c)
		}
	}
	for _, want := range []string{"node", "buffer.batch_size", "http.admin_token_file", "rate_limiting.plans.basic.burst",
		"rate_limiting.plans.premium.burst", "rate_limiting.plans.gold.mode"} {
		if !slices.Contains(keys, want) {
			t.Errorf("%s is not among %q", want, keys)
		}
	}
	if d := Diff(to, to); len(d) != 0 {
		t.Errorf("against itself: %+v", d)
	}
	kept := to.WithRunningValues(from, []Change{{Key: "node"}, {Key: "http.admin_token_file"}})
	if kept.NodeID != from.NodeID || kept.HTTP.AdminToken != "" || kept.Buffer.BatchSize != 5 || to.NodeID != 2 {
		t.Errorf("kept: %+v", kept)
	}
	if !NeedsRestart("node") || NeedsRestart("buffer.batch_size") || NeedsRestart("rate_limiting.plans.gold.mode") {
		t.Error("of these keys, only node needs a restart")
	}
	// Only the content of a file has changed.
	rotated := to
	rotated.HTTP.AdminToken = "hunter3"
	if d := Diff(to, rotated); len(d) != 1 || d[0].Key != "http.admin_token_file" || !strings.Contains(d[0].New, "(new content)") {
		t.Errorf("a rotated secret: %+v", d)
	}
}

// TestSharedHasTheClustersKeys, and no others: the tag and the replicated value agree.
func TestSharedHasTheClustersKeys(t *testing.T) {
	c := defaults()
	shared := Config{}.WithClusterSettings(c.ClusterSettings())
	has := leavesByKey(&shared)
	for _, l := range leaves(&c) {
		other, there := has[l.Key]
		unset := l.value.IsZero() || l.Text() == "[]" || l.Text() == "{}"
		if !unset && (there && other.equal(l)) != (l.ChangeMode == "cluster") {
			t.Errorf("%s changes by %q, which does not fit raftstate.Settings", l.Key, l.ChangeMode)
		}
	}
}
