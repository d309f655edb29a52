package reload

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"forebay/raftstate"
	"forebay/raftstate/account"
)

// TestOtherTextsAreAnotherVersion, also if nothing changes that runs. So going back by one version
// takes back one edit, and no text that was accepted is lost.
func TestOtherTextsAreAnotherVersion(t *testing.T) {
	reload := func(t *testing.T, w *watchedFile) {
		_, err := w.reloads.Reload(t.Context(), SourceAdmin, "anna")
		do(t, err)
	}
	restart := func(t *testing.T, w *watchedFile) {
		c := w.reloads.cfg
		start, _, err := c.Files.Load()
		do(t, err)
		c.StartupConfig, c.Registerer = start, nil
		w.reloads = Open(c)
	}
	const first = "database: {url: 'postgres://u:old@h/d'}\n"
	for name, edit := range map[string]struct {
		text   string
		takeUp func(*testing.T, *watchedFile)
	}{
		"a comment":                  {first + "# precious\n", reload},
		"a key that needs a restart": {first + "node: 2\n", reload},
		"a password, at a restart":   {"database: {url: 'postgres://u:new@h/d'}\n", restart},
	} {
		t.Run(name, func(t *testing.T) {
			w := openFile(t, func(dir string) { put(t, filepath.Join(dir, "forebay.yaml"), first) })
			put(t, w.path, edit.text)
			edit.takeUp(t, w)
			edit.takeUp(t, w) // the same texts are the same version
			put(t, w.path, edit.text+batch(7))
			reload(t, w)
			if got := w.reloads.detailedStatus().Version; got != 3 {
				t.Errorf("after two edits version %d runs, want 3", got)
			}
			_, err := w.reloads.rollBack("ben", w.reloads.detailedStatus().Version-1)
			do(t, err)
			if text, err := os.ReadFile(w.path); string(text) != edit.text {
				t.Errorf("one version back the file says %q, want %q: %v", text, edit.text, err)
			}
		})
	}
}

// TestAFileComesBackPrivate: nobody remembers who could read it, and it may have a secret.
func TestAFileComesBackPrivate(t *testing.T) {
	w := openFile(t, func(dir string) {
		do(t, os.Mkdir(filepath.Join(dir, "conf.d"), 0o755))
		put(t, filepath.Join(dir, "forebay.yaml"), batch(1))
		put(t, filepath.Join(dir, "conf.d", "20.yaml"), "database: {url: 'postgres://u:hush@h/d'}\n")
	})
	dropIn := filepath.Join(w.dir, "conf.d", "20.yaml")
	do(t, os.Chmod(w.path, 0o644))
	do(t, os.Remove(dropIn))
	put(t, w.path, batch(2))
	_, err := w.reloads.rollBack("ben", 1)
	do(t, err)
	for path, want := range map[string]os.FileMode{w.path: 0o644, dropIn: 0o640} {
		info, err := os.Stat(path)
		do(t, err)
		if info.Mode() != want {
			t.Errorf("%s has the mode %v, want %v", path, info.Mode(), want)
		}
	}
}

// TestTheClustersChangeHasItsOwnVersion, even if a reload comes before this node has noticed it.
func TestTheClustersChangeHasItsOwnVersion(t *testing.T) {
	w := openFile(t, nil)
	c := w.reloads.cfg
	group := &withWindow{files: c.StartupConfig}
	c.Cluster, c.Registerer = group, nil
	r := Open(c)
	r.SyncClusterSettings()
	group.files.CircuitBreaker.Timeout = 7 * time.Second
	put(t, w.path, batch(2))
	_, err := r.Reload(t.Context(), SourceFile, "anna")
	do(t, err)
	for i, want := range []struct{ source, key string }{
		{SourceFile, "buffer.batch_size"}, {SourceCluster, "circuit_breaker.timeout"},
	} {
		v := r.listHistory()[i]
		if v.Source != want.source || !slices.Equal(changedKeys(v.Changes), []string{want.key}) {
			t.Errorf("version %d is %+v, want %+v", v.Version, v, want)
		}
	}
}

// refusing is a group that doesn't let go of a plan, whatever the files say.
type refusing struct{ *withWindow }

func (refusing) Preview(s raftstate.Settings) (map[string]account.Plan, map[string]string) {
	return s.RateLimiting.Plans, map[string]string{"basic": "accounts have it"}
}

// TestARejectedEditIsInNoVersion, also not in the next one that the cluster makes. A rollback
// would bring it back.
func TestARejectedEditIsInNoVersion(t *testing.T) {
	w := openFile(t, nil)
	c := w.reloads.cfg
	group := refusing{&withWindow{files: c.StartupConfig}}
	c.Cluster, c.Registerer = group, nil
	r := Open(c)
	r.SyncClusterSettings()
	put(t, w.path, batch(1)+"# rejected\n")
	result, err := r.Reload(t.Context(), SourceFile, "anna")
	do(t, err)
	group.files.CircuitBreaker.Timeout = 7 * time.Second
	r.SyncClusterSettings()
	if next := r.detailedStatus().Version; result.Outcome != OutcomeRejected || next != result.Version+1 {
		t.Fatalf("%+v, and then version %d; want a rejection, and a new version", result, next)
	}
	_, err = r.rollBack("ben", r.detailedStatus().Version)
	do(t, err)
	if text, err := os.ReadFile(w.path); string(text) != batch(1) {
		t.Errorf("the cluster's version has the file %q, want %q: %v", text, batch(1), err)
	}
}
