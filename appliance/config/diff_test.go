package config

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"forebay/raftstate/account"
)

// The configuration history stores each version as YAML with its secrets redacted. Parsing that
// YAML must lose nothing else.
func TestRecordedConfigKeepsAllButSecrets(t *testing.T) {
	dir := writeFiles(t, map[string]string{"token": "hunter2"})
	c, sources, err := loadText(t, "node: 3\ndatabase: {url: 'postgres://u:hunter2@h/d'}\nhttp: {admin_token_file: "+
		filepath.Join(dir, "token")+"}\n"+
		"rate_limiting: {plans: {gold: {requests_per_minute: 1, burst: 2, concurrent: 3}}}")
	if err != nil {
		t.Fatal(err)
	}
	if err := c.ReadSecrets(sources); err != nil {
		t.Fatal(err)
	}
	text := c.YAML()
	if strings.Contains(text, "hunter2") {
		t.Errorf("the YAML contains a secret:\n%s", text)
	}
	if diff := cmp.Diff(text, ParseRecorded(text).YAML()); diff != "" {
		t.Error(diff)
	}
}

func TestChangedConfigKeysAreListedAndCanBeReverted(t *testing.T) {
	oldConfig := defaultConfig().resolveAutoValues(GiB)
	newConfig := oldConfig
	newConfig.NodeID, newConfig.Buffer.BatchSize, newConfig.HTTP.AdminTokenFile, newConfig.HTTP.AdminToken = 2, 5,
		"/t", "hunter2"
	newConfig.RateLimiting.Plans = map[string]account.Plan{
		"basic": {RequestsPerMinute: 100, Burst: 21, MaxConcurrent: 10, HighestPriority: "high", Mode: "enforce"},
		"gold":  {RequestsPerMinute: 1, Burst: 1, MaxConcurrent: 1, HighestPriority: "critical", Mode: "shadow"},
	}
	var changedKeys []string
	for _, c := range Diff(oldConfig, newConfig) {
		changedKeys = append(changedKeys, c.Key)
		if strings.Contains(c.Old+c.New, "hunter2") {
			t.Errorf("the diff contains a secret: %+v", c)
		}
	}
	for _, want := range []string{"node", "buffer.batch_size", "http.admin_token_file",
		"rate_limiting.plans.basic.burst",
		"rate_limiting.plans.premium.burst", "rate_limiting.plans.gold.mode"} {
		if !slices.Contains(changedKeys, want) {
			t.Errorf("%s is not among %q", want, changedKeys)
		}
	}
	if d := Diff(newConfig, newConfig); len(d) != 0 {
		t.Errorf("diff of identical configurations: got %+v, want none", d)
	}
	mergedConfig := newConfig.WithChangesReverted(oldConfig, []Change{{Key: "node"}, {Key: "http.admin_token_file"}})
	if mergedConfig.NodeID != oldConfig.NodeID || mergedConfig.HTTP.AdminToken != "" ||
		mergedConfig.Buffer.BatchSize != 5 || newConfig.NodeID != 2 {
		t.Errorf("WithRunningValues returned %+v", mergedConfig)
	}
	if !NeedsRestart("node") || NeedsRestart("buffer.batch_size") || NeedsRestart("rate_limiting.plans.gold.mode") {
		t.Error("of these keys, only node needs a restart")
	}
	// Simulate a rotated secret: the token file keeps its path but has new content.
	rotatedTokenConfig := newConfig
	rotatedTokenConfig.HTTP.AdminToken = "hunter3"
	if d := Diff(newConfig, rotatedTokenConfig); len(d) != 1 || d[0].Key != "http.admin_token_file" ||
		!strings.Contains(d[0].New, "(new content)") {
		t.Errorf("a rotated secret: %+v", d)
	}
}

// A key is tagged change:"cluster" if and only if it is part of the replicated raftstate.Settings.
func TestClusterTagMatchesReplicatedSettings(t *testing.T) {
	c := defaultConfig()
	clusterOnlyConfig := Config{}.WithClusterSettings(c.ClusterSettings())
	sharedLeaves := leafSettingsByKey(&clusterOnlyConfig)
	for _, l := range leafSettingsOf(&c) {
		sharedLeaf, ok := sharedLeaves[l.Key]
		isUnset := l.value.IsZero() || l.Text() == "[]" || l.Text() == "{}"
		if !isUnset && (ok && sharedLeaf.equal(l)) != (l.ChangeMode == "cluster") {
			t.Errorf("%s has the change tag %q, which does not match raftstate.Settings", l.Key, l.ChangeMode)
		}
	}
}
