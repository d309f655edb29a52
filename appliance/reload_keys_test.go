package appliance_test

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/config"
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// alternativeValuesByConfigKey maps configuration keys to valid, non-default values. A key is
// listed only if the function differentValidValue cannot compute a value for it.
var alternativeValuesByConfigKey = map[string]string{
	"node": "2", "http.max_connections": "9000", "environment": "staging", "data_dir": "/elsewhere",
	"http.listen": "127.0.0.1:9999", "http.ops_listen": "127.0.0.1:9998",
	"http.admin_socket": "/elsewhere.sock", "http.trusted_proxies": "[10.0.0.0/8]",
	"rate_limiting.without_quorum": "reject", "delivery.unknown_outcome": "fail",
	"channels.whatsapp.unknown_outcome": "fail", "channels.email.unknown_outcome": "fail",
	"channels.whatsapp.phone_number_id": "12345", "channels.whatsapp.base_url": "https://graph.example.org",
	"channels.email.tls": "implicit", "channels.email.from": "a@example.org",
	"channels.email.reply_to": "a@example.org", "channels.email.helo_name": "mail.example.org",
	"http.public_url": "https://mail.example.org", "alerts.webhook_url": "https://alerts.example.org/",
	"alerts.format": "slack", "alerts.silenced": "[disk]", "alerts.email": "ops@example.org", "log.level": "error",
	"channels.email.imap_address": "imap.example.org:993",
	"channels.bounces.ses_topic":  "arn:aws:sns:eu-west-1:123456789012:mail",

	"log.format":         "text",
	"channels.proxy_url": "http://127.0.0.1:3128", "channels.webhook.allow_legacy_tls": "[old.example.org]",
	"channels.email_headers": "[X-Campaign]", "channels.webhook.allow_cidrs": "[10.0.0.0/8]",
	"channels.webhook.deny_cidrs": "[198.51.100.0/24]", "memory.elevated": "0.5", "memory.high": "0.8",
	"memory.critical": "0.9", "alerts.error_rate": "0.5",
	"channels.webhook.signature_headers": "{X-Id: '{{.ID}}'}",

	"portal.color": `"#635bff"`, "portal.frame_ancestors": "[app.example.org]",
	"portal.event_types":          "[{name: a, example: {b: 1}}]",
	"channels.email.allowed_from": "[shop.example]", "channels.whatsapp.allowed_countries": "[DE]",
	"channels.whatsapp.replies.stop": "[HALT]", "channels.whatsapp.replies.start": "[GO]",
	"http.max_body_bytes": "512KiB",
	"buffer.replicas":     "1", "buffer.capacity": "30000", "buffer.backpressure_threshold": "20000",
	"database.min_pool_size": "3", "memory.limit": "256MiB",
}

// interdependentConfigKeys lists the keys that can only be changed together with other keys. Other
// tests cover them.
var interdependentConfigKeys = []string{"encryption.key_files", "portal.logo_file", "database.url", "database.url_file",
	"http.tls_cert_file", "http.tls_key_file", "http.ops_tls_cert_file", "http.ops_tls_key_file",
	"http.admin_token_file", "http.metrics_token_file", "cluster.listen",
	"cluster.advertise", "cluster.peers", "cluster.tls_cert_file", "cluster.tls_key_file", "cluster.tls_ca_file",
	"channels.whatsapp.enabled", "channels.email.enabled", "channels.email.username", "channels.email.password_file",
	"channels.email.oauth.token_url", "channels.bounces.secret_file", "channels.bounces.mailgun_key_file",
	"channels.bounces.resend_secret_file", "channels.bounces.sendgrid_key_file"}

// testNameByConfigKey lists the configuration keys and sections that
// TestEveryConfigKeyAppliesLiveOrNeedsRestartAsTagged cannot check through AppliedConfigValue. Each
// map value names the test that covers the key or section instead, by changing it on a running
// node.
var testNameByConfigKey = map[string]string{
	"http.tls_cert_file": "TestReloadCertificate", "http.tls_key_file": "TestReloadCertificate",
	"http.admin_token_file":  "TestReloadAdminToken",
	"http.ops_tls_cert_file": "TestOperationsPortOverTLS", "http.ops_tls_key_file": "TestOperationsPortOverTLS",
	"http.metrics_token_file": "TestOperationsPortOverTLS",
	"http.access_log":         "TestAccessLog", "http.trusted_proxies": "TestAccessLog",
	"encryption.key_files":              "TestReencryptRemovesOldValuesFromAllNodes",
	"portal":                            "TestPortalSettingsApplyOnReload",
	"http.shutdown_delay":               "TestRestartBehindLoadBalancerDropsNoRequests",
	"channels.webhook.enabled":          "TestReloadAppliesEveryChannelConfigKey",
	"channels.whatsapp":                 "TestReloadAppliesEveryChannelConfigKey",
	"channels.email":                    "TestReloadAppliesEveryChannelConfigKey",
	"channels.bounces.secret_file":      "TestReloadAppliesEveryChannelConfigKey",
	"channels.bounces.mailgun_key_file": "TestReloadAppliesEveryChannelConfigKey", "log": "TestReloadLogLevelAndFormat",

	"channels.bounces.resend_secret_file": "TestReloadAppliesEveryChannelConfigKey",
	"channels.bounces.sendgrid_key_file":  "TestReloadAppliesEveryChannelConfigKey",
}

// postgresOnlyConfigKeys lists the configuration keys that the embedded store ignores.
var postgresOnlyConfigKeys = []string{"database.max_pool_size", "database.min_pool_size", "database.connection_timeout"}

// nameOfTestCoveringConfigKey returns the name of the test that covers key, or "" if there is none.
func nameOfTestCoveringConfigKey(key string) string {
	for k, test := range testNameByConfigKey {
		if key == k || strings.HasPrefix(key, k+".") {
			return test
		}
	}
	return ""
}

// TestPolicyReloadTableNamesExistingTestsAndKeys checks that all tests and configuration keys in
// testNameByConfigKey exist.
func TestPolicyReloadTableNamesExistingTestsAndKeys(t *testing.T) {
	t.Parallel()
	testsByName, leaves := declaredTests(t), config.Config{}.LeafSettings()
	for key, test := range testNameByConfigKey {
		if testsByName[test] == nil {
			t.Errorf("%s: %s does not exist", key, test)
		}
		if !slices.ContainsFunc(leaves, func(l config.SettingKeyValue) bool {
			return l.Key == key || strings.HasPrefix(l.Key, key+".")
		}) {
			t.Errorf("no such key: %s", key)
		}
	}
}

// differentValidValue returns a valid value for the given configuration key that differs from the
// key's current value.
func differentValidValue(l config.SettingKeyValue) string {
	text := l.Text()
	if v, ok := alternativeValuesByConfigKey[l.Key]; ok {
		return v
	}
	if strings.HasSuffix(l.Key, ".mode") {
		return "shadow"
	}
	if strings.HasSuffix(l.Key, ".highest_priority") {
		return "normal"
	}
	if strings.HasSuffix(l.Key, ".channels") {
		return "[archive]"
	}
	if strings.HasSuffix(l.Key, ".bytes_per_day") || strings.HasSuffix(l.Key, ".state_bytes") {
		return "5MiB"
	}
	if n, err := strconv.Atoi(text); err == nil {
		return strconv.Itoa(n + 1)
	}
	if d, err := config.ParseDuration(text); err == nil {
		return config.FormatDuration(d + time.Second)
	}
	if s, err := message.ParseSize(text); err == nil {
		return (s + config.KiB).String()
	}
	switch text {
	case "true":
		return "false"
	case "false":
		return "true"
	}
	return text + "x"
}

// nestedYAML returns a YAML document that sets a dotted key, such as "log.level", to value.
func nestedYAML(key, value string) string {
	parts := strings.Split(key, ".")
	return strings.Join(parts, ": {") + ": " + value + strings.Repeat("}", len(parts)-1) + "\n"
}

// TestEveryConfigKeyAppliesLiveOrNeedsRestartAsTagged changes each configuration key, one at a
// time, on a running node. The test runs once for each kind of store. The expected result depends
// on the key's "change" struct tag:
//
//   - A key tagged "live" or "cluster" must take effect in the components that it configures. This
//     check is skipped for keys that a separate test covers.
//   - A key tagged "restart" must be reported as needing a restart, and the node must keep using
//     the old value.
func TestEveryConfigKeyAppliesLiveOrNeedsRestartAsTagged(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	t.Run("store=embedded", func(t *testing.T) {
		t.Parallel()
		sim.Run(t, func(t *testing.T) { checkEveryConfigKeyIsReloaded(t, nil) })
	})
	t.Run("store=postgres", func(t *testing.T) {
		t.Parallel()
		sim.Run(t, func(t *testing.T) { checkEveryConfigKeyIsReloaded(t, pgtest.StartPostgres(t)) })
	})
}

func checkEveryConfigKeyIsReloaded(t *testing.T, pg *pgtest.Postgres) {
	databaseYAMLPrefix, initialYAML := "", ""
	if pg != nil {
		databaseYAMLPrefix = fmt.Sprintf("database: {url: %q", pg.URL())
		initialYAML = databaseYAMLPrefix + "}\n"
	}
	n, f := appliancetest.StartWithoutFileWatch(t, initialYAML)
	checkedKeyCount := 0
	loadedConfig, _, err := f.Files().Load()
	must(t, "load", err)
	for _, l := range loadedConfig.LeafSettings() {
		if _, ok := n.AppliedConfigValue(l.Key); l.ChangeMode != "restart" && !ok &&
			nameOfTestCoveringConfigKey(l.Key) == "" && !(pg == nil && slices.Contains(postgresOnlyConfigKeys, l.Key)) {
			t.Errorf("%s [%s]: nothing checks that a change takes effect: add the key to AppliedValue or to "+
				"reloadTestsByKey", l.Key, l.ChangeMode)
		}
		if slices.Contains(interdependentConfigKeys, l.Key) || strings.HasSuffix(l.Key, ".providers") ||
			strings.HasPrefix(l.Key, "rate_limiting.plans.development.") ||
			slices.Contains([]string{
				"http.listen", "http.ops_listen", "http.shutdown_delay", "buffer.min_free_disk_bytes",
			}, l.Key) {
			// Skip the keys that this test cannot change by editing one value in the file. For
			// example, environment variables override http.listen, http.ops_listen,
			// http.shutdown_delay and buffer.min_free_disk_bytes.
			continue
		}
		if section, _, _ := strings.Cut(l.Key, "."); pg != nil && section != "database" && section != "buffer" &&
			section != "memory" {
			continue // This key does not affect the store, so there is no need to test it again with PostgreSQL.
		}
		value := differentValidValue(l)
		text := nestedYAML(l.Key, value)
		if rest, ok := strings.CutPrefix(text, "database: {"); ok && pg != nil {
			text = databaseYAMLPrefix + ", " + rest
		} else if pg != nil {
			text += databaseYAMLPrefix + "}\n"
		}
		if l.Key == "environment" || l.Key == "data_dir" {
			f.WriteWithOverride(l.Key, value, strings.TrimPrefix(text, nestedYAML(l.Key, value)))
		} else {
			f.Write(text)
		}
		configBefore := n.RunningConfig()
		r := n.ReloadConfig()
		changesWithKey, otherChanges := r.AppliedChanges, r.NeedsRestart
		needsRestart := l.ChangeMode == "restart"
		if needsRestart {
			changesWithKey, otherChanges = otherChanges, changesWithKey
		}
		if r.Outcome == reload.OutcomeRejected || len(changesWithKey) == 0 ||
			!slices.Contains(appliancetest.ChangedKeys(changesWithKey), l.Key) ||
			slices.Contains(appliancetest.ChangedKeys(otherChanges), l.Key) {
			t.Errorf("%s [%s] to %s: %+v", l.Key, l.ChangeMode, value, r)
			continue
		}
		configAfter := n.RunningConfig()
		if got := configValueAt(configAfter, l.Key); !needsRestart && got == configValueAt(configBefore, l.Key) {
			t.Errorf("%s: the running value is still %s", l.Key, got)
		} else if needsRestart && got != configValueAt(configBefore, l.Key) {
			t.Errorf("%s: the running value changed to %s without a restart", l.Key, got)
		}
		if got, ok := n.AppliedConfigValue(l.Key); ok && !needsRestart {
			checkedKeyCount++
			if want := normalizeValue(value); got != want {
				t.Errorf("%s: the component uses %s, want %s", l.Key, got, want)
			}
		}
		if pg != nil {
			f.Write(databaseYAMLPrefix + "}\n")
		} else {
			f.Write("")
		}
		if r := n.ReloadConfig(); r.Outcome == reload.OutcomeRejected || r.Outcome == reload.OutcomeFailed {
			t.Fatalf("revert %s: %+v", l.Key, r)
		}
	}
	t.Logf("%d keys were checked in the components that they configure", checkedKeyCount)
}

// normalizeValue formats a value as AppliedConfigValue does: durations in Go syntax and sizes in
// bytes.
func normalizeValue(value string) string {
	if _, err := strconv.Atoi(value); err == nil {
		return value
	}
	if d, err := config.ParseDuration(value); err == nil {
		return d.String()
	}
	if s, err := message.ParseSize(value); err == nil {
		return strconv.FormatInt(int64(s), 10)
	}
	return value
}

func configValueAt(c config.Status, key string) string {
	var node any = c.Values
	for _, part := range strings.Split(key, ".") {
		m, ok := node.(map[string]any)
		if !ok {
			return ""
		}
		node = m[part]
	}
	return fmt.Sprint(node)
}

// TestProperty22_ReloadTakesEffectOrChangesNothing checks that any set of valid changes takes
// effect without a restart, and that nothing changes if one of the changes is invalid.
func TestProperty22_ReloadTakesEffectOrChangesNothing(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		n, f := appliancetest.StartWithoutFileWatch(t, "")
		type setting struct{ key, value string }
		drawValidSettings := func(rt *rapid.T) (settings []setting) {
			add := func(key string, value *rapid.Generator[string]) {
				if rapid.Bool().Draw(rt, key+"?") {
					settings = append(settings, setting{key, value.Draw(rt, key)})
				}
			}
			intGenerator := func(low, high int) *rapid.Generator[string] {
				return rapid.Map(rapid.IntRange(low, high), strconv.Itoa)
			}
			durationGenerator := func(low, high time.Duration) *rapid.Generator[string] {
				return rapid.Map(rapid.Int64Range(int64(low/time.Millisecond), int64(high/time.Millisecond)),
					func(ms int64) string { return strconv.FormatInt(ms, 10) + "ms" })
			}
			add("buffer.capacity", intGenerator(1000, 100_000))
			add("buffer.batch_size", intGenerator(1, 10_000))
			add("buffer.batch_timeout", durationGenerator(time.Millisecond, time.Minute))
			add("buffer.idempotency_ttl", durationGenerator(time.Minute, time.Hour))
			add("http.max_body_bytes", intGenerator(1<<10, 540<<10))
			add("http.max_connections", intGenerator(1000, 10_000))
			add("http.read_timeout", durationGenerator(time.Second, time.Minute))
			add("http.idle_timeout", durationGenerator(10*time.Second, time.Hour))
			add("database.retention", durationGenerator(24*time.Hour, 90*24*time.Hour))
			add("circuit_breaker.failure_threshold", intGenerator(1, 1000))
			add("rate_limiting.plans.basic.burst", intGenerator(1, 1000))
			return settings
		}
		invalidSettings := []setting{{"buffer.capacity", "0"}, {"buffer.batch_size", "many"},
			{"http.read_timeout", "5"}, {"http.max_body_bytes", "3MiB"},
			{"buffer.no_such_key", "1"}, {"database.min_pool_size", "100000"}, {"memory.high", "0.1"},
			{"log.level", "loud"}, {"channels.email.enabled", "true"}}
		var mu sync.Mutex // guards counts
		counts := map[string]int{}
		check := func(rt *rapid.T, invalidSetting *setting) {
			settings := drawValidSettings(rt)
			if invalidSetting != nil {
				settings = slices.DeleteFunc(settings, func(s setting) bool { return s.key == invalidSetting.key })
				settings = append(settings, *invalidSetting)
			}
			valuesBefore := map[string]string{}
			for _, s := range settings {
				valuesBefore[s.key], _ = n.AppliedConfigValue(s.key)
			}
			var text strings.Builder
			sections := map[string][]string{}
			for _, s := range settings {
				section, key, _ := strings.Cut(s.key, ".")
				sections[section] = append(sections[section], strings.TrimSuffix(nestedYAML(key, s.value), "\n"))
			}
			for section, lines := range sections {
				fmt.Fprintf(&text, "%s: {%s}\n", section, strings.Join(lines, ", "))
			}
			f.Write(text.String())
			oldConfig := n.RunningConfig()
			r := n.ReloadConfig()
			now := n.RunningConfig()
			mu.Lock()
			counts[r.Outcome]++
			mu.Unlock()
			if invalidSetting != nil {
				if r.Outcome != reload.OutcomeRejected || now.Version != oldConfig.Version ||
					now.YAML != oldConfig.YAML {
					rt.Fatalf("%+v with %+v invalid: %+v", settings, *invalidSetting, r)
				}
				for _, s := range settings {
					if got, _ := n.AppliedConfigValue(s.key); got != valuesBefore[s.key] {
						rt.Fatalf("%s changed to %s after a rejected reload, want %s", s.key, got, valuesBefore[s.key])
					}
				}
				return
			}
			if r.Outcome != reload.OutcomeApplied && r.Outcome != reload.OutcomeUnchanged || len(r.NeedsRestart) != 0 {
				rt.Fatalf("%+v: %+v", settings, r)
			}
			for _, s := range settings {
				if got, ok := n.AppliedConfigValue(s.key); !ok || got != normalizeValue(s.value) {
					rt.Fatalf("%s: the component uses %s, want %s", s.key, got, s.value)
				}
			}
		}
		testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) { check(rt, nil) })
		testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) {
			for _, invalidSetting := range invalidSettings {
				check(rt, &invalidSetting)
			}
		})
		if counts[reload.OutcomeApplied] == 0 || counts[reload.OutcomeRejected] == 0 {
			t.Errorf("not every outcome was seen: %v", counts)
		}
		t.Logf("outcomes: %v", counts)
	})
}

// TestNoSubmissionFailsDuringReloadUnderLoad checks that no submission fails while the
// configuration is reloaded repeatedly under a load of 1,000 requests per second.
func TestNoSubmissionFailsDuringReloadUnderLoad(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) { reloadUnderLoad(t, testenv.IterationCount(30, 500)) })
}

// reloadUnderLoad reloads the configuration the given number of times. Each reload runs
// concurrently with 20 submissions.
func reloadUnderLoad(t *testing.T, reloads int) {
	n, f := appliancetest.StartWithoutFileWatch(t, "")
	for i := range reloads {
		k := i % 10
		f.Write(
			fmt.Sprintf("http: {max_body_bytes: %dKiB, read_timeout: %ds, idle_timeout: %ds, max_connections: %d}\n"+
				"buffer: {capacity: %d, batch_size: %d, batch_timeout: %dms}\n"+
				"rate_limiting: {plans: {basic: {burst: %d}}}\n",
				4+k, 5+k, 60+k, 5000+k, 1000+k, 100+k, 10+k, 20+k))
		var requests sync.WaitGroup
		for client := range 5 {
			requests.Go(func() {
				for j := range 4 {
					status, err := trySubmit(n,
						fmt.Sprintf(`{"channel":"archive","body":"message %d.%d.%d"}`, i, client, j))
					if err != nil || status != http.StatusAccepted {
						t.Errorf("submission during reload %d: status %d, error %v", i, status, err)
					}
				}
			})
		}
		r := n.ReloadConfig()
		requests.Wait()
		if r.Outcome != reload.OutcomeApplied {
			t.Fatalf("reload %d: %+v", i, r)
		}
		time.Sleep(20 * time.Millisecond)
	}
	appliancetest.WaitUntilDrained(t, n.Admin)
	appliancetest.CheckNoMessagesMissing(t, n.Admin)
}

// trySubmit submits a message. It returns any error instead of failing the test, so it can be
// called from goroutines other than the test's own.
func trySubmit(n *appliancetest.Node, body string) (status int, err error) {
	req, err := http.NewRequest("POST", n.URL+"/v1/messages", strings.NewReader(body))
	if err != nil {
		return 0, err
	}
	req.Header.Set("Authorization", "Bearer "+n.APIKey)
	req.Header.Set("Content-Type", "application/json")
	resp, err := n.Client.Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	_, err = io.Copy(io.Discard, resp.Body)
	return resp.StatusCode, err
}
