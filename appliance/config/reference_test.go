package config

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
)

const referencePath = "../../packaging/doc/configuration.md"

var update = flag.Bool("update", false, "write "+referencePath)

// The reference of the manual is generated from the schema and the sample. After a
// change of either: go test ./appliance/config -run TestReference -update
func TestReference(t *testing.T) {
	sample, err := os.ReadFile(samplePath)
	if err != nil {
		t.Fatal(err)
	}
	want := reference(string(sample))
	if *update {
		if err := os.WriteFile(referencePath, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	got, err := os.ReadFile(referencePath)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != want {
		t.Errorf("%s does not match the schema and the sample; run: go test ./appliance/config -run TestReference -update", referencePath)
	}
}

// reference returns the configuration reference of the manual, as Markdown: the keys as the sample has them.
func reference(sample string) string {
	leaves := map[string]Leaf{}
	for _, l := range referenceLeaves() {
		leaves[l.Key] = l
	}
	var b strings.Builder
	b.WriteString(referenceHead)
	section, head := "", ""
	for _, e := range sampleEntries(sample) {
		name, rest, nested := strings.Cut(e.key, ".")
		l, leaf := leaves[e.key]
		switch plan, key, ofPlan := strings.Cut(strings.TrimPrefix(rest, "plans."), "."); {
		case !nested && leaf:
			name = "top level"
		case strings.HasPrefix(rest, "plans.") && plan != "basic": // of which the sample says what the keys are for
			continue
		case strings.HasPrefix(rest, "plans.") && ofPlan:
			e.key = "rate_limiting.plans.PLAN." + key
		}
		if name != section {
			section = name
			fmt.Fprintf(&b, "\n## %s\n\n", section)
			if !nested && !leaf && e.about != "" {
				fmt.Fprintf(&b, "%s\n\n", e.about)
			}
			head = "| key | default | takes effect | meaning |\n|---|---|---|---|\n"
		}
		about := strings.ReplaceAll(e.about, "|", `\|`)
		switch {
		case leaf:
			fmt.Fprintf(&b, "%s| `%s` | `%s` | %s | %s |\n", head, e.key, cmp.Or(l.Text(), `""`), l.ChangeMode, about)
			head = ""
		case nested && about != "": // a section in the section
			fmt.Fprintf(&b, "| `%s` | | | %s |\n", e.key, about)
		}
	}
	return b.String()
}

const referenceHead = `# Configuration reference

The column *takes effect* says when a changed value is used:

- *live*: as soon as you save the file
- *cluster*: the same, but on all nodes together
- *restart*: at the next start. ` + "`forebay config reload`" + ` lists the keys that wait for it.

The appliance also notices changes of the files that the configuration names, such as secrets and certificates.

Its file system tells it of changed files. Some file systems do not, for example NFS. Therefore the appliance also looks
at the files every five seconds. If only this has found a change, the log names the file, and
` + "`forebay_anomalies_total`" + ` counts it.

**Mistakes do not keep the appliance from accepting messages.** If a file has a mistake, the configuration that was last
in force stays in force, also after a restart. If only a secret, a certificate or a port is missing when the appliance
starts, it starts without the part that needs it. ` + "`/readyz`" + ` then says ` + "`degraded`" + `, and the log, ` + "`forebay status`" + `
and an alert say what is wrong, where, and what to do. Once that is corrected, the appliance takes it up within seconds.

It does not start if it could lose messages, or be open to others:

- if the log, the store or the accounts are damaged, missing or another node's
- if the certificate of the public API (` + "`http.tls_cert_file`" + `) or of the cluster (` + "`cluster.tls_cert_file`" + `) cannot be used
- if the port of the public API (` + "`http.listen`" + `) is taken
- if the files have a mistake and no configuration was in force before, or if they no longer say which appliance this is
  (` + "`node`" + `, ` + "`environment`" + `, ` + "`data_dir`" + `)

You can also set every key by an environment variable: FOREBAY_ and the key in capitals, with _ for dots. For example,
FOREBAY_BUFFER_CAPACITY sets ` + "`buffer.capacity`" + `. The variables that Kubernetes sets for services (FOREBAY_PORT,
FOREBAY_HTTP_SERVICE_HOST …) are ignored.

The defaults of plans (` + "`rate_limiting.plans.PLAN`" + `) are those of the plan basic.

Durations are written as 100ms, 30s, 24h, 90d, or hh:mm:ss.fff. Sizes are bytes, or a whole number of KiB, MiB, GiB or
TiB.

<!-- Generated from packaging/forebay.yaml by a test of appliance/config. Do not edit this page. -->
`

func referenceLeaves() []Leaf {
	c := defaults()
	return leaves(&c)
}

// entry is a key of the sample, and what the comments above and behind it say.
type entry struct{ key, about string }

func sampleEntries(sample string) (all []entry) {
	var path, above []string
	for line := range strings.Lines(sample) {
		text, comment, _ := strings.Cut(strings.TrimRight(line, "\n"), "#")
		key, _, found := strings.Cut(strings.TrimSpace(text), ":")
		comment = strings.TrimSpace(comment)
		if !found {
			above = append(above, comment)
			if comment == "" {
				above = nil
			}
			continue
		}
		depth := (len(text) - len(strings.TrimLeft(text, " "))) / 2
		path = append(path[:min(depth, len(path))], key)
		_, about, _ := strings.Cut(comment, "]")
		if about = strings.TrimSpace(about); about != "" && above != nil {
			about = "(" + about + ")"
		}
		all = append(all, entry{strings.Join(path, "."), strings.TrimSpace(strings.Join(above, " ") + " " + about)})
		above = nil
	}
	return all
}
