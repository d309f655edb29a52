package reload

import (
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance/config"
	"forebay/appliance/testenv/sim"
)

// TestWhatIsMissingComesBack by itself, each part when its own cause is gone: a file that is written, and something that no file
// tells of, such as a right. A part that is there is not given up for a file that goes.
func TestWhatIsMissingComesBack(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		path, admin, read := filepath.Join(dir, "forebay.yaml"), filepath.Join(dir, "admin"), filepath.Join(dir, "read")
		put(t, path, "http: {admin_token_file: "+admin+", metrics_token_file: "+read+"}\n")
		var allowed atomic.Bool
		check := func(config.Config, config.Sources) error {
			if allowed.Load() {
				return nil
			}
			return config.Problems{{Key: "channels.email.from", Message: "no", DisablesComponent: true}}
		}
		files := config.Files{Path: path}
		with, err := LoadStartup(files.Load, check)
		do(t, err)
		r := Open(Config{Files: files, StartupConfig: with.Config, FilesErr: with.FilesErr, DisabledComponents: with.DisabledComponents, Check: check,
			HistoryFile: HistoryFile(dir), Cluster: alone{},
			Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
		events := runWithEvents(t, r)
		lacks := func(want ...string) {
			t.Helper()
			var keys []string
			for _, p := range r.DisabledComponents() {
				keys = append(keys, p.Key)
			}
			if !slices.Equal(keys, want) {
				t.Fatalf("missing are %q, want %q", keys, want)
			}
		}
		lacks("http.admin_token_file", "http.metrics_token_file", "channels.email.from")
		events.apply(t, func() { put(t, admin, "secret") })
		lacks("http.metrics_token_file", "channels.email.from")
		if token := r.Current().HTTP.AdminToken.Reveal(); token != "secret" {
			t.Errorf("the token is %q", token)
		}
		allowed.Store(true)
		time.Sleep(debounceDelay + pollInterval)
		synctest.Wait()
		lacks("http.metrics_token_file")

		do(t, os.Remove(admin))
		result, err := r.Reload(t.Context(), SourceAdmin, "anna")
		do(t, err)
		if token := r.Current().HTTP.AdminToken.Reveal(); len(result.Rejected) != 1 || token != "secret" {
			t.Errorf("without the file the token is %q, and the answer %+v", token, result)
		}
		lacks("http.metrics_token_file")
		events.apply(t, func() {
			put(t, admin, "another")
			put(t, read, "too")
		})
		lacks()
	})
}
