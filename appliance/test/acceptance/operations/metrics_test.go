package operations

import (
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v4"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/manualtest"
	"forebay/appliance/test/testenv/pgtest"
)

const manualDir = "../../../../packaging/doc/"

// unstableLabelsByMetric lists the metrics that are deliberately not among the manual's stable
// metrics, although the dashboard, the manual or an operator may use them. Each key is a metric
// name without the forebay_ prefix, and each value is the metric's sorted label names.
var unstableLabelsByMetric = map[string]string{
	"messages_final_total": "channel,status", "breaker_transitions_total": "name,to",
	"wal_append_duration_seconds": "", "wal_batch_messages": "", "wal_used_bytes": "kind",
	"pressure_level": "", "pressure_signal": "signal",
	"store_batch_duration_seconds": "", "store_oldest_transaction_age_seconds": "",
	"store_query_duration_seconds": "query", "store_slow_queries_total": "query", "store_pool_connections": "state",
	"limiter_decisions_total": "outcome", "limiter_lease_requests_total": "outcome",
	"raft_commands_total": "kind", "raft_apply_duration_seconds": "",
	"raft_state_bytes": "", "raft_state_limit_bytes": "", "format_version": "",
	"config_version": "", "config_reloads_total": "outcome", "config_last_reload_success": "",
	"log_lines_dropped_total": "",
}

// stableMetrics returns the types and labels in the manual's table of stable metrics, in the format
// of unstableLabelsByMetric. The table is a promise, so it is not generated from the code.
func stableMetrics(t *testing.T) (typeByMetric, labelsByMetric map[string]string) {
	typeByMetric = map[string]string{}
	labelsByMetric = map[string]string{}
	for _, row := range manualtest.ReadTable(t, manualDir+"monitoring.md", "### Stable metrics") {
		name := strings.TrimPrefix(row[0], "forebay_")
		typeByMetric[name] = row[1]
		labelsByMetric[name] = strings.ReplaceAll(row[2], " ", "")
	}
	return typeByMetric, labelsByMetric
}

var metricSamplePattern = regexp.MustCompile(`^forebay_([a-z0-9_]+?)(?:\{([^}]*)\})? \S+$`)

// parseMetricLabels parses a Prometheus scrape and maps each metric name to its sorted,
// comma-separated label names, excluding "le".
func parseMetricLabels(text string) map[string]string {
	labelsByMetric := map[string]string{}
	for line := range strings.Lines(text) {
		m := metricSamplePattern.FindStringSubmatch(strings.TrimSpace(line))
		if m == nil {
			continue
		}
		var labels []string
		for pair := range strings.SplitSeq(m[2], `",`) {
			if label, _, ok := strings.Cut(pair, "="); ok && label != "le" {
				labels = append(labels, label)
			}
		}
		slices.Sort(labels)
		name := m[1]
		for _, suffix := range []string{"_bucket", "_sum", "_count"} {
			if baseName, is := strings.CutSuffix(name, suffix); is &&
				strings.Contains(text, "# TYPE forebay_"+baseName+" histogram") {
				name = baseName
			}
		}
		labelsByMetric[name] = strings.Join(labels, ",")
	}
	return labelsByMetric
}

// TestMetricsHaveExpectedNamesAndLabels makes a node accept one message and reject another. It then
// compares /metrics with the manual's stable metrics and with unstableLabelsByMetric. The test runs
// with PostgreSQL and with the embedded store.
func TestMetricsHaveExpectedNamesAndLabels(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		if status, resp := n.Submit(`{"channel":"archive","body":"b"}`, "Prefer",
			"wait=30"); status != http.StatusCreated {
			t.Fatalf("%d %+v", status, resp)
		}
		n.Submit(`{"channel":"archive"}`)
		appliancetest.Eventually(t, time.Minute, "the queues have been counted",
			func() bool { return n.Metric("forebay_waiting_count_exact") == 1 })
		scrape := n.ScrapeMetrics()

		typeByMetric, expectedLabelsByMetric := stableMetrics(t)
		for name, metricType := range typeByMetric {
			if !strings.Contains(scrape, "# TYPE forebay_"+name+" "+metricType+"\n") {
				t.Errorf("there is no %s forebay_%s", metricType, name)
			}
		}

		maps.Copy(expectedLabelsByMetric, unstableLabelsByMetric)
		labelsByMetric := parseMetricLabels(scrape)
		for name, labels := range expectedLabelsByMetric {
			switch got, ok := labelsByMetric[name]; {
			case !ok:
				t.Errorf("forebay_%s is missing", name)
			case ok && got != labels:
				t.Errorf("forebay_%s has the labels %q, want %q", name, got, labels)
			}
		}
		for _, label := range []string{"account", "host", "id", "url", "recipient"} {
			for name, labels := range labelsByMetric {
				if slices.Contains(strings.Split(labels, ","), label) {
					t.Errorf("forebay_%s has a label with client-controlled values: %s", name, label)
				}
			}
		}
	})
}

// metricNamePattern captures a metric's name without the prefix and a histogram's suffix.
var metricNamePattern = regexp.MustCompile(`\bforebay_([a-z0-9_]+?)(?:_bucket|_sum|_count)?\b`)

// The Prometheus rules may query only stable metrics. The dashboard and the manual may also use
// those in unstableLabelsByMetric. TestMetricsHaveExpectedNamesAndLabels checks that both kinds
// exist.
func TestRulesDashboardAndManualUseOnlyListedMetrics(t *testing.T) {
	t.Parallel()
	_, stable := stableMetrics(t)
	listed := maps.Clone(stable)
	maps.Copy(listed, unstableLabelsByMetric)

	check := func(path string, allowed map[string]string, minCount int) {
		text, err := os.ReadFile(path)
		must(t, "read "+path, err)

		matches := metricNamePattern.FindAllStringSubmatch(string(text), -1)
		for _, match := range matches {
			if _, ok := allowed[match[1]]; !ok {
				t.Errorf("%s uses %s, which is not among the metrics that it may use", path, match[0])
			}
		}
		if len(matches) < minCount {
			t.Errorf("found only %d metrics in %s, want at least %d", len(matches), path, minCount)
		}
	}

	check("../../../../packaging/prometheus/forebay.rules.yml", stable, 10)
	check("../../../../packaging/grafana/forebay.json", listed, 10)
	for _, page := range []string{"monitoring.md", "troubleshooting.md", "emergency.md", "tuning.md"} {
		check(manualDir+page, listed, 1)
	}
}

func TestDashboardPanelsAreComplete(t *testing.T) {
	t.Parallel()
	f, err := os.Open("../../../../packaging/grafana/forebay.json")
	must(t, "open the dashboard", err)
	defer f.Close()
	var dashboard struct {
		Panels []struct {
			ID      int
			Title   string
			Type    string
			Targets []struct{ Expr string }
		}
	}
	must(t, "read the dashboard", json.NewDecoder(io.LimitReader(f, 1<<20)).Decode(&dashboard))
	ids := map[int]bool{}
	for _, p := range dashboard.Panels {
		if ids[p.ID] || p.Title == "" || p.Type != "row" && len(p.Targets) == 0 {
			t.Errorf("panel %d %q has a duplicate ID, no title or no query", p.ID, p.Title)
		}
		ids[p.ID] = true
	}
}

// The unit tests of the Prometheus rules must have a firing case and a non-firing case for each
// alert.
func TestEveryAlertRuleIsTested(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	readYAML := func(name string, dst any) {
		text, err := os.ReadFile(filepath.Join("../../../../packaging/prometheus", name))
		must(t, "read "+name, err)
		must(t, "parse "+name, yaml.Load(text, dst))
	}
	var rules struct {
		Groups []struct{ Rules []struct{ Alert string } }
	}
	var tests struct {
		Tests []struct {
			Cases []struct {
				Name           string `yaml:"alertname"`
				ExpectedAlerts []any  `yaml:"exp_alerts"`
			} `yaml:"alert_rule_test"`
		}
	}
	readYAML("forebay.rules.yml", &rules)
	readYAML("forebay.rules_test.yml", &tests)
	type coverage struct{ testedFiring, testedSilent bool }
	coverageByAlert := map[string]coverage{}
	for _, test := range tests.Tests {
		for _, c := range test.Cases {
			s := coverageByAlert[c.Name]
			coverageByAlert[c.Name] = coverage{s.testedFiring || len(c.ExpectedAlerts) > 0, s.testedSilent ||
				len(c.ExpectedAlerts) == 0}
		}
	}
	count := 0
	for _, group := range rules.Groups {
		for _, rule := range group.Rules {
			if rule.Alert == "" {
				continue // recording rules need no test
			}
			count++
			if coverageByAlert[rule.Alert] != (coverage{true, true}) {
				t.Errorf("%s lacks a firing or a non-firing test case: %+v", rule.Alert, coverageByAlert[rule.Alert])
			}
		}
	}
	if count < 5 {
		t.Errorf("found %d alerts, want at least 5", count)
	}
}

// requiredStatusJSONPaths lists the JSON paths in /status.json that scripts and the status page
// rely on. "[]" matches any element of a nonempty array, and "*" matches any key.
var requiredStatusJSONPaths = strings.Fields(`
	node version uptime_seconds health pressure.level pressure.signals[].name
	intake.rate intake.accepted_total intake.rejected.* intake.latency.p50 intake.latency.p90 intake.latency.p99
	wal.backlog.critical wal.backlog.high wal.backlog.normal wal.backlog.low wal.oldest_age_seconds wal.disk_bytes wal.append_latency.p99
	store.kind store.rate store.batch_size store.latency.p99 store.pool.max store.down_since
	channels[].name channels[].rate channels[].breaker channels[].queued channels[].deferred channels[].failed
	limiter.leases limiter.commands_per_second limiter.top_accounts[].account
	raft.role raft.term raft.leader raft.members[].node raft.members[].address raft.members[].role raft.members[].reachable raft.members[].lag
	config.version config.loaded_at config.drift
	alerts[].name alerts[].severity alerts[].since alerts[].remediation`)

// requiredReadyzPaths lists the JSON paths that /readyz must contain.
var requiredReadyzPaths = strings.Fields(
	`status checks.wal.status checks.store.status checks.raft.status checks.memory.status checks.disk.status ` +
		`checks.breakers.by_state.open`)

// hasJSONPath reports whether the decoded JSON value v has a non-null value at path.
func hasJSONPath(v any, path string) bool {
	if path == "" {
		return v != nil
	}
	if rest, ok := strings.CutPrefix(path, "[]"); ok {
		list, _ := v.([]any)
		for _, element := range list {
			if hasJSONPath(element, strings.TrimPrefix(rest, ".")) {
				return true
			}
		}
		return false
	}
	object, _ := v.(map[string]any)
	name, rest := path, ""
	if i := strings.IndexAny(path, ".["); i >= 0 {
		name, rest = path[:i], strings.TrimPrefix(path[i:], ".")
	}
	if name == "*" {
		return len(object) > 0
	}
	value, ok := object[name]
	return ok && hasJSONPath(value, rest)
}

// missingJSONPaths returns the paths that the JSON document in body lacks.
func missingJSONPaths(body []byte, paths []string) (missing []string) {
	var v any
	if err := json.Unmarshal(body, &v); err != nil {
		return paths
	}
	for _, path := range paths {
		if !hasJSONPath(v, path) {
			missing = append(missing, path)
		}
	}
	return missing
}

// TestStatusJSONHasRequiredFields checks that the status JSON contains every field in
// requiredStatusJSONPaths. The status comes from a Raft leader whose database is down. The test
// reads the JSON as a script would, without the Go types that produced it. The status page's live
// feed sends the same JSON document.
func TestStatusJSONHasRequiredFields(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()))
		n := c.Nodes[c.WaitForLeader()]
		fetchBody := func(url string) []byte {
			resp, err := n.Client.Get(url)
			must(t, "get "+url, err)
			defer resp.Body.Close()
			body, err := io.ReadAll(resp.Body)
			must(t, "read "+url, err)
			return body
		}
		if status, _ := n.Submit(`{"channel":"archive","body":"b"}`, "Prefer",
			"wait=30"); status != http.StatusCreated {
			t.Fatalf("a message before the outage: %d", status)
		}
		if status, _ := n.Submit(`{"channel":"nowhere"}`); status != http.StatusUnprocessableEntity {
			t.Fatalf("an invalid message: got %d, want 422", status)
		}
		if got := missingJSONPaths(fetchBody(n.OpsURL+"/status.json"), requiredStatusJSONPaths); len(got) == 0 {
			t.Error("control: no path is missing, although no alert fires and the database is up")
		}
		pg.Stop(pgtest.StopFast)
		var missing []string
		for deadline := time.Now().Add(time.Minute); ; {
			if missing = missingJSONPaths(fetchBody(n.OpsURL+"/status.json"),
				requiredStatusJSONPaths); len(missing) == 0 {
				break
			}
			if time.Now().After(deadline) {
				t.Fatalf("/status.json lacks %q", missing)
			}
			time.Sleep(100 * time.Millisecond)
		}
		if missing := missingJSONPaths(fetchBody(n.URL+"/readyz"), requiredReadyzPaths); len(missing) > 0 {
			t.Errorf("/readyz lacks %q", missing)
		}
	})
}

// If a field of the node's status has no content, the JSON still includes the field, with an empty
// value. Scripts therefore do not have to check whether the field exists.
func TestStatusIncludesEmptyFields(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, func(c *config.Config) { c.Channels.Webhook.Enabled = false })
		resp, err := n.Client.Get(n.OpsURL + "/status.json")
		must(t, "get the status", err)
		defer resp.Body.Close()
		var s map[string]any
		must(t, "read the status", json.NewDecoder(resp.Body).Decode(&s))
		store, _ := s["store"].(map[string]any)
		for name, parentObject := range map[string]map[string]any{
			"channels": s, "alerts": s, "limiter": s, "pressure": s, "pool": store, "down_since": store,
		} {
			if _, ok := parentObject[name]; !ok {
				t.Errorf("%s is missing: %v", name, s)
			}
		}
	})
}
