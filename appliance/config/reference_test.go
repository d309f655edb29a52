package config

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

const referencePath = "../../packaging/doc/configuration.md"

// The manual's configuration reference is generated from the schema and the sample file.
func TestGeneratedReference(t *testing.T) {
	sample, err := os.ReadFile(samplePath)
	if err != nil {
		t.Fatal(err)
	}
	testenv.CheckGenerated(t, referencePath, renderReference(string(sample)))
}

// renderReference returns the manual's configuration reference as Markdown, with the keys in the
// same order as in the sample configuration file.
func renderReference(sampleConfig string) string {
	leafByKey := map[string]SettingKeyValue{}
	for _, l := range defaultConfigLeaves() {
		leafByKey[l.Key] = l
	}
	var b strings.Builder
	b.WriteString(referenceIntro + renderPlans())
	section, tableHeader := "", ""
	for _, e := range parseSampleConfig(sampleConfig) {
		name, rest, nested := strings.Cut(e.key, ".")
		l, isLeaf := leafByKey[e.key]
		switch plan, key, isPlanKey := strings.Cut(strings.TrimPrefix(rest, "plans."), "."); {
		case !nested && isLeaf:
			name = "top level"
		// Skip every plan except "basic", because the sample file documents the keys of a plan only
		// under "basic".
		case strings.HasPrefix(rest, "plans.") && plan != "basic":
			continue
		case strings.HasPrefix(rest, "plans.") && isPlanKey:
			e.key = "rate_limiting.plans.PLAN." + key
		}
		if name != section {
			section = name
			fmt.Fprintf(&b, "\n## %s\n\n", section)
			if !nested && !isLeaf && e.description != "" {
				fmt.Fprintf(&b, "%s\n\n", e.description)
			}
			tableHeader = "| key | default | takes effect | meaning |\n|---|---|---|---|\n"
		}
		description := strings.ReplaceAll(e.description, "|", `\|`)
		switch {
		case isLeaf:
			fmt.Fprintf(&b, "%s| `%s` | `%s` | %s | %s |\n",
				tableHeader, e.key, cmp.Or(l.Text(), `""`), l.ChangeMode, description)
			tableHeader = ""
		case nested && description != "": // the key is a subsection, so its row has only a description
			fmt.Fprintf(&b, "| `%s` | | | %s |\n", e.key, description)
		}
	}
	return b.String()
}

const referenceIntro = `# Configuration reference

The *takes effect* column shows when a change to a key is applied:

- *live*: as soon as you save the file
- *cluster*: as soon as you save the file, on all nodes together
- *restart*: at the next start. ` + "`forebay config reload`" + ` lists the changed keys that are waiting for a restart.

Forebay also reloads the files that the configuration refers to, such as secrets and certificates, when they change.

Changes are detected through file system notifications. Some file systems, such as NFS, do not provide them, so Forebay
also polls the files every five seconds. If polling finds a change for which no notification arrived, Forebay logs the
file's name and increments ` + "`forebay_anomalies_total`" + `.

**An invalid configuration never takes effect.** A running node rejects it, keeps the last valid configuration and raises
the alert ` + "`config_drift`" + `. A node that starts with it prints every error and exits, so run
` + "`forebay config check`" + ` before a restart. systemd keeps trying, at least once a minute, until the files are valid.

If a secret, a certificate or a port is unavailable at startup, the node starts
without the component that needs it. ` + "`/readyz`" + ` then reports ` + "`degraded`" + `, and the logs, ` +
	"`forebay status`" + `
and an alert explain the problem and how to fix it. Once you have fixed the problem, Forebay detects the fix within
seconds.

With a valid configuration, a node refuses to start only if running could lose messages or expose them. That is the case if:

- the WAL, the store or the accounts are corrupt, missing, or belong to another node
- the certificate of the public API (` + "`http.tls_cert_file`" + `) or of the cluster (` + "`cluster.tls_cert_file`" +
	`) is unusable
- the port of the public API (` + "`http.listen`" + `) is already in use

You can also set any key with an environment variable. Its name is FOREBAY_ followed by the key in uppercase, with
underscores in place of dots. For example, FOREBAY_BUFFER_CAPACITY sets ` + "`buffer.capacity`" +
	`. The service link variables
that Kubernetes sets (FOREBAY_PORT, FOREBAY_HTTP_SERVICE_HOST and so on) are ignored. Any other unknown FOREBAY_ variable
is an error if it resembles a setting, and otherwise a warning. Lists and maps are YAML. A variable can set one key of a
provider or plan only if a file, FOREBAY_PROVIDERS or FOREBAY_RATE_LIMITING_PLANS defines it.

Wherever a key or a flag names the file of a secret or a certificate, ` + "`env:NAME`" +
	` reads the variable NAME instead.
Write ./ before a relative path that begins with env:.
If FOREBAY_DATA_DIR is set, the default configuration file need not exist.
[Containers](containers.md#configuring-a-node-with-only-variables) has an example.

Durations are written as 100ms, 30s, 24h, 90d or hh:mm:ss.fff. Sizes are a number of bytes, or a whole number of KiB, MiB,
GiB or TiB.

<!-- Generated from packaging/forebay.yaml by a test in appliance/config. Do not edit this page. -->

## Limits of the built-in plans

The defaults shown for [` + "`rate_limiting.plans.PLAN`" + `](#rate_limiting) are those of the basic plan. A plan that you
add has the same defaults, but must set its own rate, burst and concurrency limits.

`

// renderPlans returns a table of the limits of the built-in plans, with the smallest plan first.
func renderPlans() string {
	limits := defaultConfig().RateLimiting
	window := time.Duration(limits.Window)
	names := slices.SortedFunc(maps.Keys(limits.Plans), func(a, b string) int {
		return cmp.Or(limits.Plans[a].RequestsPerMinute-limits.Plans[b].RequestsPerMinute, strings.Compare(a, b))
	})
	table := "| limit | " + strings.Join(names, " | ") + " |\n|---|" + strings.Repeat("---|", len(names)) + "\n"
	addRow := func(key string, value func(p account.Plan) any) {
		table += "| `" + key + "` |"
		for _, name := range names {
			text := fmt.Sprint(value(limits.Plans[name]))
			if text == "0" {
				text = "no limit"
			}
			table += " " + text + " |"
		}
		table += "\n"
	}
	addRow("requests_per_minute", func(p account.Plan) any { return p.RequestsPerMinute })
	addRow("burst", func(p account.Plan) any { return p.Burst })
	addRow("concurrent", func(p account.Plan) any { return p.MaxConcurrent })
	addRow("per_day", func(p account.Plan) any { return p.MessagesPerDay })
	addRow("per_month", func(p account.Plan) any { return p.MessagesPerMonth })
	addRow("bytes_per_day", func(p account.Plan) any { return message.Size(p.DailyStorageQuota(window)) })
	addRow("endpoints", func(p account.Plan) any { return p.MaxEndpoints })
	addRow("state_bytes", func(p account.Plan) any { return message.Size(p.StateLimit()) })
	addRow("highest_priority", func(p account.Plan) any { return p.HighestPriority })
	return table
}

func defaultConfigLeaves() []SettingKeyValue {
	c := defaultConfig()
	return leafSettingsOf(&c)
}

// sampleConfigKey is one key of the sample configuration file. description consists of the comment
// above the key and the comment at the end of the key's line.
type sampleConfigKey struct{ key, description string }

func parseSampleConfig(sample string) (entries []sampleConfigKey) {
	var path, commentsAbove []string
	for line := range strings.Lines(sample) {
		text, comment, _ := strings.Cut(strings.TrimRight(line, "\n"), "#")
		key, _, hasKey := strings.Cut(strings.TrimSpace(text), ":")
		comment = strings.TrimSpace(comment)
		if !hasKey {
			commentsAbove = append(commentsAbove, comment)
			if comment == "" {
				commentsAbove = nil
			}
			continue
		}
		depth := (len(text) - len(strings.TrimLeft(text, " "))) / 2
		path = append(path[:min(depth, len(path))], key)
		_, trailingComment, _ := strings.Cut(comment, "]")
		if trailingComment = strings.TrimSpace(trailingComment); trailingComment != "" && commentsAbove != nil {
			trailingComment = "(" + trailingComment + ")"
		}
		entries = append(entries, sampleConfigKey{
			strings.Join(path, "."), strings.TrimSpace(strings.Join(commentsAbove, " ") + " " + trailingComment),
		})
		commentsAbove = nil
	}
	return entries
}
