package appliance_test

import (
	"cmp"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/reload"
	"forebay/wal/disk"
)

// TestWhatEndsAStart: only what would lose messages or open a door. Each case changes a configuration that was in force. What is
// wrong with the log, the store, the accounts or the data directory is in TestPartsOfADataDirectory.
func TestWhatEndsAStart(t *testing.T) {
	t.Parallel()
	const good = "node: 2\nenvironment: production\ndata_dir: DIR\nbuffer: {batch_size: 7}\n"
	const encrypted = "http: {tls_cert_file: /none, tls_key_file: /none}\n"
	for name, c := range map[string]struct {
		now, variable string // what the file and the environment say
		fresh         bool   // no configuration was in force yet
		dropIn        bool   // there is one that can't be read
		before        string // what the file said when it was; empty: good
		ends          string // part of the error; empty: it starts
	}{
		"nothing is wrong":             {now: good},
		"a typo":                       {now: good + "bufer: {}\n"},
		"a wrong value":                {now: good + "log: {level: loud}\n"},
		"an open bracket":              {now: good + "log: {level: info\n"},
		"a tab":                        {now: good + "log:\n\tlevel: info\n"},
		"a wrong variable":             {now: good, variable: "FOREBAY_BUFFER_CAPACITY=many"},
		"a drop-in that can't be read": {now: good, dropIn: true},
		"a missing token":              {now: good + "http: {admin_token_file: /none}\n", fresh: true},

		"a first configuration with a typo":      {now: good + "bufer: {}\n", fresh: true, ends: "did you mean buffer?"},
		"no file":                                {ends: "no such file"},
		"the public certificate was never there": {fresh: true, ends: "http.tls_cert_file", now: good + encrypted},
		"the public certificate is gone":         {before: good + encrypted, ends: "http.tls_cert_file", now: good + encrypted},
		"a certificate that was never in force":  {now: good + encrypted},
		"the cluster's certificate is gone": {fresh: true, ends: "cluster.tls_cert_file",
			now: good + "cluster: {listen: '10.0.0.1:7000', tls_cert_file: /none, tls_key_file: /none, tls_ca_file: /none}\n"},

		// Whose the data directory is must be known.
		"a drop-in that may say the node":      {now: strings.Replace(good, "node: 2\n", "", 1), dropIn: true, ends: "10.yaml"},
		"a typo, and another node's directory": {now: strings.Replace(good, "node: 2", "node: 3", 1) + "bufer: {}\n", ends: "bufer"},
		"a typo, and another environment":      {now: good + "bufer: {}\n", variable: "FOREBAY_ENVIRONMENT=test", ends: "bufer"},
		"the node can't be read":               {now: strings.Replace(good, "node: 2", "node 2", 1), ends: "invalid YAML"},
		"the node's key has a typo":            {now: strings.Replace(good, "node: 2", "nod: 2", 1), ends: "did you mean node?"},
		"the directory's key has a typo":       {now: strings.Replace(good, "data_dir", "datadir", 1), ends: "did you mean data_dir?"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			files := config.Files{Path: filepath.Join(dir, "forebay.yaml"), Environ: []string{c.variable}}
			write := func(text string) {
				must(t, "write the file", os.WriteFile(files.Path, []byte(strings.ReplaceAll(text, "DIR", dir)), 0o600))
			}
			if !c.fresh {
				write(cmp.Or(c.before, good))
				before, _, err := config.Load(files.Path, nil)
				must(t, "load", err)
				version := reload.Version{Version: 1, Outcome: reload.OutcomeApplied, YAML: before.YAML()}
				must(t, "write the history", disk.WriteChecksummedJSON(reload.HistoryFile(dir), []reload.Version{version}))
			}
			must(t, "remove the file", os.RemoveAll(files.Path))
			if c.now != "" {
				write(c.now)
			}
			if c.dropIn {
				must(t, "make a directory where a file should be", os.MkdirAll(filepath.Join(dir, "conf.d", "10.yaml"), 0o700))
			}
			with, err := reload.LoadStartup(files.Load, appliance.CheckConfig)
			switch {
			case c.ends != "" && (err == nil || !strings.Contains(err.Error(), c.ends)):
				t.Errorf("got %v, want a refusal that says %q", err, c.ends)
			case c.ends == "" && (err != nil || with.Config.NodeID != 2 || with.Config.Buffer.BatchSize != 7 || with.Config.DataDir != dir):
				t.Errorf("got %v, node %d, batches of %d", err, with.Config.NodeID, with.Config.Buffer.BatchSize)
			case c.ends == "" && (with.FilesErr != nil) != (c.now != good && !c.fresh || c.variable != "" || c.dropIn):
				t.Errorf("the files are refused: %v", with.FilesErr)
			}
		})
	}
}
