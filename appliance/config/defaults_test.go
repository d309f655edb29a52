package config

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/raftstate/account"
)

// This file compares the documented defaults with the values that the loader produces.
// TestSampleConfigEqualsDefaults and TestGeneratedReference cover the keys that exist without
// configuration.

func mustLoadText(t *testing.T, text string, environ ...string) Config {
	t.Helper()
	c, _, err := loadText(t, text, environ...)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// settingsBelow returns the text of each setting whose key has the prefix, by the rest of the key.
func settingsBelow(c Config, prefix string) map[string]string {
	texts := map[string]string{}
	for _, l := range c.LeafSettings() {
		if key, ok := strings.CutPrefix(l.Key, prefix); ok {
			texts[key] = l.Text()
		}
	}
	return texts
}

// The configuration reference shows the values of the plan "basic" as the defaults of any plan.
func TestNewPlanHasDocumentedDefaults(t *testing.T) {
	want := defaultConfig().RateLimiting.Plans["basic"]
	want.Name = "gold"
	const plans = "{gold: {requests_per_minute: 100, burst: 20, concurrent: 10}}"
	fromFile := mustLoadText(t, "rate_limiting: {plans: "+plans+"}")
	fromEnvironment := mustLoadText(t, "", "FOREBAY_RATE_LIMITING_PLANS="+plans)
	values := map[string]any{"requests_per_minute": 100, "burst": 20, "concurrent": 10}
	fromAdminAPI, _ := ParsePlan("gold", values, fromFile)
	// Normalized cannot fill in the sizes, because 0 is a valid size.
	fromCommand := account.Plan{Name: "gold", RequestsPerMinute: 100, Burst: 20, MaxConcurrent: 10,
		BytesPerDay: AutoValue, StateBytes: AutoValue}.Normalized()
	for source, got := range map[string]account.Plan{
		"a file":          fromFile.RateLimiting.Plans["gold"],
		"the environment": fromEnvironment.RateLimiting.Plans["gold"],
		"the admin API":   fromAdminAPI,
		"a Raft command":  fromCommand,
	} {
		if !reflect.DeepEqual(got, want) {
			t.Errorf("a plan from %s is\n%+v, want\n%+v", source, got, want)
		}
	}
}

// The manual says that a named provider takes the same settings as its channel's section.
func TestNamedProviderHasDefaultsOfItsChannel(t *testing.T) {
	for channel, required := range map[string]string{
		"email":    "host: relay.example.org, from: a@example.org",
		"whatsapp": "phone_number_id: 1, access_token_file: /token, app_secret_file: /app",
	} {
		section := mustLoadText(t, fmt.Sprintf("channels: {%s: {%s}}", channel, required))
		want := settingsBelow(section, "channels."+channel+".")
		want["channel"], want["per_second"] = channel, want["messages_per_second"]
		want["account_settings"] = "[]"
		providers := fmt.Sprintf("{acme: {channel: %s, %s}}", channel, required)
		for _, c := range []Config{
			mustLoadText(t, "providers: "+providers),
			mustLoadText(t, "", "FOREBAY_PROVIDERS="+providers),
		} {
			for key, got := range settingsBelow(c, "providers.acme.") {
				if got != want[key] {
					t.Errorf("%s provider: %s is %q, want %q", channel, key, got, want[key])
				}
			}
		}
		unlimited := mustLoadText(t, "providers: "+providers, "FOREBAY_PROVIDERS_ACME_PER_SECOND=0")
		if got := unlimited.Providers["acme"].MessagesPerSecond; got != 0 {
			t.Errorf("%s provider with per_second 0: got %d", channel, got)
		}
	}
}

func readProse(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return strings.Join(strings.Fields(string(text)), " ")
}

func TestManualHasDefaultsOfHTTPProviders(t *testing.T) {
	c := mustLoadText(t, "providers: {sms: {channel: http, url: 'https://a.example/', body: '{}', id_pointer: /id}}")
	var actual, documented []string
	for key, text := range settingsBelow(c, "providers.sms.") {
		isRequired := slices.Contains([]string{"channel", "url", "body", "id_pointer"}, key)
		if !isRequired && !slices.Contains([]string{"", "0", "[]", "{}", "false"}, text) {
			actual = append(actual, text)
		}
	}
	page := readProse(t, "../../packaging/doc/providers.md")
	pattern := regexp.MustCompile("`([^`]+)` \\(the default\\)")
	for _, match := range pattern.FindAllStringSubmatch(page, -1) {
		documented = append(documented, match[1])
	}
	slices.Sort(actual)
	slices.Sort(documented)
	if !slices.Equal(actual, documented) {
		t.Errorf("the defaults are %q, but providers.md has %q", actual, documented)
	}
}

// The description of each setting that defaults to "auto" says what the setting becomes.
func TestSampleDescribesAutoValues(t *testing.T) {
	const available = 10 * GiB
	c := defaultConfig().resolveAutoValues(available)
	plan := c.RateLimiting.Plans["basic"]
	fixedState := (&account.Plan{StateBytes: AutoValue}).StateLimit() >> 10
	phrases := map[string]string{
		"http.max_body_bytes": "auto means " + c.HTTP.MaxBodyBytes.String(),
		"http.shutdown_delay": fmt.Sprintf("auto means 1/%d of shutdown_timeout",
			c.HTTP.ShutdownTimeout/c.HTTP.AutoShutdownDelay()),
		"buffer.capacity": fmt.Sprintf("auto: %d,", c.Buffer.PrefetchCapacity),
		"buffer.backpressure_threshold": fmt.Sprintf("auto: %d %% of capacity",
			100*c.Buffer.BackpressureThreshold/c.Buffer.PrefetchCapacity),
		"memory.limit": fmt.Sprintf("auto: %d %% of", 100*c.Memory.Limit/available),
		"rate_limiting.state_bytes": fmt.Sprintf("auto means 1/%d of memory.limit",
			int64(c.Memory.Limit)/c.ClusterSettings().StateLimit()),
		"rate_limiting.plans.basic.bytes_per_day": fmt.Sprintf("auto means %d KiB multiplied",
			plan.DailyStorageQuota(24*time.Hour)>>10/int64(plan.RequestsPerMinute)),
		"rate_limiting.plans.basic.state_bytes": fmt.Sprintf("auto means %d KiB, plus %d KiB for",
			fixedState, (plan.StateLimit()>>10-fixedState)/int64(plan.MaxEndpoints)),
	}
	sample, err := os.ReadFile(samplePath)
	if err != nil {
		t.Fatal(err)
	}
	defaults := settingsBelow(defaultConfig(), "")
	for _, e := range parseSampleConfig(string(sample)) {
		// The keys of a plan are described only once.
		isRepeated := strings.HasPrefix(e.key, plansConfigKey) && e.description == ""
		if defaults[e.key] != "auto" || isRepeated {
			continue
		}
		if phrases[e.key] == "" {
			t.Errorf("%s defaults to auto, and needs a phrase in this test", e.key)
		} else if !strings.Contains(e.description, phrases[e.key]) {
			t.Errorf("%s: the sample does not say %q: %s", e.key, phrases[e.key], e.description)
		}
	}
}

const quantityPattern = `\b((?:\d+|one) ?(?:[KMGT]iB|ms|(?:second|minute|hour|day)s?|[smhd])?)\b`

var (
	// quotedDefaultPattern matches "default: 5 seconds", "1 GiB by default" and similar phrases.
	quotedDefaultPattern = regexp.MustCompile("[Dd]efault(?::|s to|(?: \\w+)? (?:is|of))? `?" +
		quantityPattern + "|" + quantityPattern + "`? (?:by default|\\(the default\\))")
	codeSpanPattern = regexp.MustCompile("`([a-z0-9_.]+)`")
	proseToSetting  = strings.NewReplacer("one", "1", " ", "", "seconds", "s", "second", "s",
		"minutes", "m", "minute", "m", "hours", "h", "hour", "h", "days", "d", "day", "d")
)

// A default that the manual quotes belongs to the last configuration key before it.
func TestManualQuotesActualDefaults(t *testing.T) {
	c := mustLoadText(t, "")
	c.HTTP.ShutdownDelay = c.HTTP.AutoShutdownDelay()
	settings := leafSettingsByKey(&c)
	pages, _ := filepath.Glob("../../packaging/doc/*.md")
	checked := 0
	for _, page := range append(pages, "../../README.md", "../../httpapi/openapi.yaml") {
		text := readProse(t, page)
		for _, at := range quotedDefaultPattern.FindAllStringSubmatchIndex(text, -1) {
			passage := text[max(0, at[0]-120):at[1]]
			var setting SettingKeyValue
			for _, span := range codeSpanPattern.FindAllStringSubmatch(passage, -1) {
				if l, isKey := settings[span[1]]; isKey {
					setting = l
				}
			}
			if setting.Key == "" {
				continue // the default of an API field or a flag
			}
			checked++
			quantity := string(quotedDefaultPattern.ExpandString(nil, "$1$2", text, at))
			quoted := reflect.New(setting.value.Type()).Elem()
			err := setFromText(quoted, proseToSetting.Replace(quantity), false)
			if err != nil || !quoted.Equal(setting.value) {
				t.Errorf("%s: %s defaults to %s: …%s", page, setting.Key, setting.Text(), passage)
			}
		}
	}
	if checked < 10 {
		t.Errorf("found only %d defaults: the pattern no longer matches the manual", checked)
	}
}

// Each key that names a file is either listed here as public, or gets the warning.
func TestOnlySecretFilesMustNotBeWorldReadable(t *testing.T) {
	publicKeys := []string{"http.tls_cert_file", "http.ops_tls_cert_file", "cluster.tls_cert_file",
		"cluster.tls_ca_file", "portal.logo_file"}
	c := mustLoadText(t, "providers: {chat: {preset: slack, token_file: /token}}")
	for _, l := range leafSettingsOf(&c) {
		if !l.isFilePath() {
			continue
		}
		path := filepath.Join(writeFiles(t, map[string]string{"file": "x"}), "file")
		if err := os.Chmod(path, 0o644); err != nil {
			t.Fatal(err)
		}
		if l.value.Kind() == reflect.Slice {
			l.value.Set(reflect.ValueOf([]string{path}))
		} else {
			l.value.SetString(path)
		}
		warnings := fmt.Sprint(Warnings(c, ValueSources{}))
		warned := strings.Contains(warnings, path+" contains a secret")
		if warned == slices.Contains(publicKeys, l.Key) {
			t.Errorf("%s: the warning appears: %v", l.Key, warned)
		}
	}
}
