package acceptance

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/sink/sinktest"
)

// contract are the metrics that operators may build on, with their labels.
var contract = map[string]string{
	"http_requests_total": "code,route", "http_request_duration_seconds": "route", "messages_accepted_total": "channel,priority",
	"submissions_rejected_total": "code", "messages_final_total": "channel,status",
	"wal_append_duration_seconds": "", "wal_batch_messages": "", "wal_backlog_messages": "priority", "wal_oldest_age_seconds": "", "wal_disk_bytes": "", "wal_used_bytes": "kind", "verification_last_success_timestamp_seconds": "", "wal_unreplicated": "",
	"pressure_level": "", "pressure_signal": "signal", "store_batch_duration_seconds": "", "store_rows_total": "outcome",
	"store_query_duration_seconds": "query", "store_slow_queries_total": "query", "store_up": "", "store_pool_connections": "state",
	"channel_attempts_total": "channel,outcome", "channel_duration_seconds": "channel", "breaker_state": "name", "breaker_transitions_total": "name,to",
	"limiter_decisions_total": "outcome", "limiter_lease_requests_total": "outcome", "raft_commands_total": "kind", "raft_apply_duration_seconds": "",
	"raft_leader": "", "config_version": "", "config_reloads_total": "outcome", "config_last_reload_success": "", "anomalies_total": "check", "log_lines_dropped_total": "",
}

var sample = regexp.MustCompile(`^forebay_([a-z0-9_]+?)(?:\{([^}]*)\})? \S+$`)

// labelsOf reads a scrape: name → the labels of its series, without le.
func labelsOf(text string) map[string]string {
	found := map[string]string{}
	for line := range strings.Lines(text) {
		m := sample.FindStringSubmatch(strings.TrimSpace(line))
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
			if base, is := strings.CutSuffix(name, suffix); is && strings.Contains(text, "# TYPE forebay_"+base+" histogram") {
				name = base
			}
		}
		found[name] = strings.Join(labels, ",")
	}
	return found
}

// TestMetricsKeepTheContract holds /metrics of a real appliance that has done a
// bit of everything, with either store, against the promised names and labels.
func TestMetricsKeepTheContract(t *testing.T) {
	t.Parallel()
	stores(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, options...)
		if status, a := n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=30"); status != http.StatusCreated {
			t.Fatalf("%d %+v", status, a)
		}
		n.Submit(`{"channel":"archive"}`)
		found := labelsOf(n.ScrapeMetrics())
		for name, labels := range contract {
			switch got, ok := found[name]; {
			case !ok:
				t.Errorf("forebay_%s is not there", name)
			case ok && got != labels:
				t.Errorf("forebay_%s has the labels %q, want %q", name, got, labels)
			}
		}
		for _, label := range []string{"account", "host", "id", "url", "recipient"} {
			for name, labels := range found {
				if slices.Contains(strings.Split(labels, ","), label) {
					t.Errorf("forebay_%s has a label that a client chooses: %s", name, label)
				}
			}
		}
	})
}

var metricName = regexp.MustCompile(`\b(forebay_[a-z0-9_]+)`)

// TestPackagedQueries: every metric that the Prometheus rules and the dashboard
// ask for is there.
func TestPackagedQueries(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
		known := map[string]bool{}
		for _, name := range slices.Concat(slices.Collect(maps.Keys(contract)), slices.Collect(maps.Keys(labelsOf(n.ScrapeMetrics()))), []string{"verification_missing_messages"}) {
			for _, suffix := range []string{"", "_bucket", "_sum", "_count"} {
				known["forebay_"+name+suffix] = true
			}
		}
		for _, file := range []string{"prometheus/forebay.rules.yml", "grafana/forebay.json"} {
			text, err := os.ReadFile(filepath.Join("../../packaging", file))
			must(t, "read "+file, err)
			asked := metricName.FindAllString(string(text), -1)
			for _, name := range asked {
				if !known[name] {
					t.Errorf("%s asks for %s, which there is not", file, name)
				}
			}
			if len(asked) < 10 {
				t.Errorf("%s asks for %d metrics only: the test is blind", file, len(asked))
			}
		}
		f, err := os.Open("../../packaging/grafana/forebay.json")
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
				t.Errorf("panel %d %q is there twice, or shows nothing", p.ID, p.Title)
			}
			ids[p.ID] = true
		}
	})
}

// TestEveryRuleIsTested: the rules' own tests have each alert fire, and have it not
// fire just before.
func TestEveryRuleIsTested(t *testing.T) {
	t.Parallel()
	read := func(name string, into any) {
		text, err := os.ReadFile(filepath.Join("../../packaging/prometheus", name))
		must(t, "read "+name, err)
		must(t, "parse "+name, yaml.Load(text, into))
	}
	var rules struct {
		Groups []struct{ Rules []struct{ Alert string } }
	}
	var tests struct {
		Tests []struct {
			Cases []struct {
				Name     string `yaml:"alertname"`
				Expected []any  `yaml:"exp_alerts"`
			} `yaml:"alert_rule_test"`
		}
	}
	read("forebay.rules.yml", &rules)
	read("forebay.rules_test.yml", &tests)
	type seen struct{ fires, silent bool }
	alerts := map[string]seen{}
	for _, test := range tests.Tests {
		for _, c := range test.Cases {
			s := alerts[c.Name]
			alerts[c.Name] = seen{s.fires || len(c.Expected) > 0, s.silent || len(c.Expected) == 0}
		}
	}
	count := 0
	for _, group := range rules.Groups {
		for _, rule := range group.Rules {
			if rule.Alert == "" {
				continue // it records
			}
			count++
			if alerts[rule.Alert] != (seen{true, true}) {
				t.Errorf("%s is not tested both to fire and not to: %+v", rule.Alert, alerts[rule.Alert])
			}
		}
	}
	if count < 5 {
		t.Errorf("%d alerts were found: the test is blind", count)
	}
}

// statusContract is what the status promises to have, by the names that scripts
// and the page read: [] is any element of a list that has one, * any name.
var statusContract = strings.Fields(`
	node version uptime_seconds health pressure.level pressure.signals[].name
	intake.rate intake.accepted_total intake.rejected.* intake.latency.p50 intake.latency.p90 intake.latency.p99
	wal.backlog.critical wal.backlog.high wal.backlog.normal wal.backlog.low wal.oldest_age_seconds wal.disk_bytes wal.append_latency.p99
	store.kind store.rate store.batch_size store.latency.p99 store.pool.max store.down_since
	channels[].name channels[].rate channels[].breaker channels[].queued channels[].deferred channels[].failed
	limiter.leases limiter.commands_per_second limiter.top_accounts[].account
	raft.role raft.term raft.leader raft.members[].node raft.members[].address raft.members[].role raft.members[].reachable raft.members[].lag
	config.version config.loaded_at config.drift
	alerts[].name alerts[].severity alerts[].since alerts[].remediation`)

// readyContract is what /readyz promises to have.
var readyContract = strings.Fields(`status checks.wal.status checks.store.status checks.raft.status checks.memory.status checks.disk.status checks.breakers.webhook.state`)

// has reports whether the JSON value has what the path names.
func has(v any, path string) bool {
	if path == "" {
		return v != nil
	}
	if rest, ok := strings.CutPrefix(path, "[]"); ok {
		list, _ := v.([]any)
		for _, element := range list {
			if has(element, strings.TrimPrefix(rest, ".")) {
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
	return ok && has(value, rest)
}

// lacking are the paths that a body does not have.
func lacking(body []byte, paths []string) (missing []string) {
	var v any
	if err := json.Unmarshal(body, &v); err != nil {
		return paths
	}
	for _, path := range paths {
		if !has(v, path) {
			missing = append(missing, path)
		}
	}
	return missing
}

// TestStatusKeepsTheContract reads what a leader whose database is down says of
// itself, as a script would: without the types that wrote it. The feed sends the
// same.
func TestStatusKeepsTheContract(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()))
		n := c.Nodes[c.Leader()]
		read := func(url string) []byte {
			resp, err := n.Client.Get(url)
			must(t, "ask "+url, err)
			defer resp.Body.Close()
			body, err := io.ReadAll(resp.Body)
			must(t, "read "+url, err)
			return body
		}
		if status, _ := n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=30"); status != http.StatusCreated {
			t.Fatalf("a message before the outage: %d", status)
		}
		if status, _ := n.Submit(`{"channel":"nowhere"}`); status != http.StatusUnprocessableEntity {
			t.Fatalf("a message that is none: %d", status)
		}
		if got := lacking(read(n.OpsURL+"/status.json"), statusContract); len(got) == 0 {
			t.Error("the control: nothing is lacking though no alert fires and the database is up")
		}
		pg.Stop(sinktest.StopFast)
		var missing []string
		for deadline := time.Now().Add(time.Minute); ; {
			if missing = lacking(read(n.OpsURL+"/status.json"), statusContract); len(missing) == 0 {
				break
			}
			if time.Now().After(deadline) {
				t.Fatalf("/status.json lacks %q", missing)
			}
			time.Sleep(100 * time.Millisecond)
		}
		if missing := lacking(read(n.URL+"/readyz"), readyContract); len(missing) > 0 {
			t.Errorf("/readyz lacks %q", missing)
		}
	})
}

// TestStatusLeavesNothingOut: what a part has nothing to say of is empty and not
// gone, so that a script need not ask first.
func TestStatusLeavesNothingOut(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, func(c *config.Config) { c.Channels.Webhook.Enabled = false })
		resp, err := n.Client.Get(n.OpsURL + "/status.json")
		must(t, "ask for the status", err)
		defer resp.Body.Close()
		var s map[string]any
		must(t, "read the status", json.NewDecoder(resp.Body).Decode(&s))
		store, _ := s["store"].(map[string]any)
		for name, object := range map[string]map[string]any{"channels": s, "alerts": s, "limiter": s, "pressure": s, "pool": store, "down_since": store} {
			if _, ok := object[name]; !ok {
				t.Errorf("%s is not there: %v", name, s)
			}
		}
	})
}
