package appliance_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// The tests in this file compare documents and lists with the code. Rules about the source itself
// are in .golangci.yml.

// goPackage is the part of the output of `go list -json` that these tests need.
type goPackage struct {
	ImportPath string
	Imports    []string
}

func goList(t *testing.T, args ...string) []goPackage {
	t.Helper()
	cmd := exec.Command("go", append([]string{"list", "-json=ImportPath,Imports"}, args...)...)
	cmd.Dir = ".."
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go list: %v\n%s", err, stderr.String())
	}
	var packages []goPackage
	for d := json.NewDecoder(bytes.NewReader(out)); ; {
		var p goPackage
		if err := d.Decode(&p); errors.Is(err, io.EOF) {
			return packages
		} else if err != nil {
			t.Fatalf("read what go list says: %v", err)
		}
		packages = append(packages, p)
	}
}

// duties are what this project's owner has fixed: these libraries do this work in the product. The test
// shows the behaviour that depends on it.
var duties = []struct{ library, room, duty, test string }{
	{"github.com/dgraph-io/badger/v4", "wal", "the log that has each message before the answer",
		"TestPowerCutLosesNothing"},
	{"github.com/hashicorp/raft", "raftstate", "all nodes agree on the state of limiter and breakers",
		"TestClusterBreakerOverARestart"},
	{"github.com/hashicorp/raft-boltdb/v2", "raftstate/storage", "keeps what they have agreed on",
		"TestGatesOverARestart"},
	{"github.com/jackc/pgx/v5", "sink/postgres", "the log is drained into PostgreSQL", "TestDatabaseBreaker"},
	{"github.com/fsnotify/fsnotify", "appliance/reload", "a changed file wakes the reload",
		"TestEveryChangeHasAnEvent"},
	{"github.com/julienschmidt/httprouter", "httpapi", "finds the handler of a client's request",
		"TestBothWaysFindTheSameHandler"},
	{"github.com/julienschmidt/httprouter", "httpapi/wire", "also in the event loop",
		"TestBothWaysFindTheSameHandler"},
	{"github.com/julienschmidt/httprouter", "httpapi/admin", "finds the handler of an operator's request",
		"TestRoutes"},
	{"github.com/prometheus/client_golang", "httpapi/admin", "serves the metrics", "TestMetricsKeepTheContract"},
}

// TestPolicyDuties: each library is imported where it does its duty, by a package that is in the
// forebay command. What only tests import does not count.
func TestPolicyDuties(t *testing.T) {
	t.Parallel()
	tests, imports := declaredTests(t), map[string][]string{} // by room
	for _, p := range goList(t, "-deps", "./appliance/cmd/forebay") {
		if inside, ours := strings.CutPrefix(p.ImportPath, "forebay/"); ours {
			imports[inside] = p.Imports
		}
	}
	for _, d := range duties {
		does := slices.ContainsFunc(imports[d.room], func(path string) bool {
			return path == d.library || strings.HasPrefix(path, d.library+"/")
		})
		if !does {
			t.Errorf("%s does not import %s, whose duty there is: %s", d.room, d.library, d.duty)
		}
		if tests[d.test] == nil {
			t.Errorf("there is no %s, which shows that %s does its duty: %s", d.test, d.library, d.duty)
		}
	}
}

func readText(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// sources calls visit with each file of the repository that people write.
func sources(t *testing.T, visit func(path string, text []byte)) {
	t.Helper()
	err := filepath.WalkDir("..", func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		name, _ := filepath.Rel("..", path)
		if d.IsDir() {
			hidden := name != "." && strings.HasPrefix(name, ".")
			if hidden || slices.Contains([]string{"bin", "data", "dist"}, name) || d.Name() == "testdata" {
				return filepath.SkipDir
			}
			return nil
		}
		if !d.Type().IsRegular() || !slices.Contains([]string{".go", ".md", ".sql", ".yaml", ".yml", ".mod", ".html", ".css", ".js", ".txt", ""}, filepath.Ext(path)) {
			return nil
		}
		text, err := os.ReadFile(path)
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err == nil {
			visit(name, text)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

// TestPolicyReadme: the files that a newcomer is told to read are there.
func TestPolicyReadme(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../README.md")
	if err != nil {
		t.Fatal(err)
	}
	named, dir := regexp.MustCompile("`([a-z_/]+\\.go)`").FindAllStringSubmatch(string(text), -1), ""
	for _, m := range named {
		if d := filepath.Dir(m[1]); d != "." {
			dir = d // what follows without one is in the same
		}
		if _, err := os.Stat(filepath.Join("..", dir, filepath.Base(m[1]))); err != nil {
			t.Error(err)
		}
	}
	if len(named) < 10 {
		t.Errorf("%d files found: the test no longer finds them", len(named))
	}
}

// TestPolicyTopLevel: the project's owner has fixed the top-level folders.
func TestPolicyTopLevel(t *testing.T) {
	t.Parallel()
	allowed := []string{"appliance", "httpapi", "packaging", "raftstate", "sink", "wal", "web"}
	sources(t, func(path string, _ []byte) {
		if top, _, _ := strings.Cut(path, "/"); filepath.Ext(path) == ".go" && !slices.Contains(allowed, top) {
			t.Errorf("%s is outside the top-level folders %q", path, allowed)
		}
	})
}
