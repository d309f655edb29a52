package appliance_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"go/parser"
	"go/token"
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

// The rules of the house that a machine can hold.

// goPackage is what the policies need of `go list -json`.
type goPackage struct {
	ImportPath   string
	Dir          string
	GoFiles      []string
	TestGoFiles  []string
	XTestGoFiles []string
	Imports      []string
}

func goList(t *testing.T, args ...string) []goPackage {
	t.Helper()
	cmd := exec.Command("go", append([]string{"list", "-json=ImportPath,Dir,GoFiles,TestGoFiles,XTestGoFiles,Imports"}, args...)...)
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

// room is the top-level folder of one of our packages; "": not ours.
func room(path string) (room, inside string) {
	rest, ours := strings.CutPrefix(path, "forebay/")
	if !ours {
		return "", ""
	}
	room, inside, _ = strings.Cut(rest, "/")
	return room, inside
}

// mayImport is the direction of imports: rooms do not know each other, and only the
// composition root knows all. What is pure knows nothing of ours but the vocabulary, and
// all may know it.
func mayImport(from, to string) bool {
	fromRoom, fromInside := room(from)
	toRoom, _ := room(to)
	words := []string{"forebay/wal/message", "forebay/httpapi/problem", "forebay/raftstate/gate"}
	pure := append(words, "forebay/wal/share", "forebay/raftstate/account", "forebay/raftstate/limiter",
		"forebay/raftstate/endpoint", "forebay/raftstate/roster", "forebay/raftstate/history",
		"forebay/sink/blame", "forebay/wal/safety")
	switch {
	case toRoom == "":
		return true
	case slices.Contains(pure, from):
		return slices.Contains(words, to) && !slices.Contains(words, from)
	case slices.Contains(pure, to):
		return true
	case fromRoom == "appliance" && !slices.Contains([]string{"", "forebay", "appliancetest", "acceptance"}, fromInside): // of its room only the settings
		return toRoom != "appliance" || to == "forebay/appliance/config"
	case fromRoom == "appliance":
		return true
	case to == "forebay/wal/syncguard", to == "forebay/wal/badgerfile", to == "forebay/wal/sealed", to == "forebay/wal/platform": // whoever keeps something on disk needs the latter
		return true
	case fromRoom != toRoom:
		return false
	case fromRoom == "sink" && fromInside != "": // a store or channel: of its room only what is above it
		return to == "forebay/sink" || fromInside == "sinktest"
	case fromRoom == "httpapi" && fromInside == "":
		return to != "forebay/httpapi/admin"
	}
	return true
}

func TestPolicyImports(t *testing.T) {
	t.Parallel()
	for _, p := range goList(t, "./...") {
		for _, to := range p.Imports {
			if !mayImport(p.ImportPath, to) {
				t.Errorf("%s imports %s", p.ImportPath, to)
			}
		}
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
	tests, imports := testFolders(t), map[string][]string{} // by room
	for _, p := range goList(t, "-deps", "./appliance/forebay") {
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

// TestPolicyForeignInput: each function of a channel that parses what strangers send has a test that the time it takes is
// bounded (hostile.Bounded).
func TestPolicyForeignInput(t *testing.T) {
	t.Parallel()
	parses := regexp.MustCompile(`(?m)^func (?:\(.*?\) )?(Parse\w*)\([^)]*(?:\[\]byte|io\.Reader)`)
	found := 0
	for _, p := range goList(t, "./sink/...") {
		tests := ""
		for _, name := range p.TestGoFiles {
			if text := readText(t, filepath.Join(p.Dir, name)); strings.Contains(text, "hostile.Bounded(") {
				tests += text
			}
		}
		for _, name := range p.GoFiles {
			for _, f := range parses.FindAllStringSubmatch(readText(t, filepath.Join(p.Dir, name)), -1) {
				found++
				if !strings.Contains(tests, f[1]+"(") {
					t.Errorf("%s.%s has no test with hostile.Bounded", p.ImportPath, f[1])
				}
			}
		}
	}
	if found < 4 {
		t.Errorf("%d parsers were found: nothing is proved", found)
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

// TestPolicyBinaryHasNoTestCode: what is made for tests stays out of what runs.
// (hashicorp/raft itself imports testing; ours must not.)
func TestPolicyBinaryHasNoTestCode(t *testing.T) {
	t.Parallel()
	for _, p := range goList(t, "-deps", "./appliance/forebay") {
		if ours, _ := room(p.ImportPath); ours == "" {
			continue
		}
		if strings.HasSuffix(p.ImportPath, "test") && p.ImportPath != "forebay/appliance/loadtest" {
			t.Errorf("the forebay command contains %s", p.ImportPath)
		}
		if slices.Contains(p.Imports, "testing") {
			t.Errorf("%s, which is in the forebay command, imports testing", p.ImportPath)
		}
	}
}

// TestPolicyPackageComments: one in each package, and in one file only.
func TestPolicyPackageComments(t *testing.T) {
	t.Parallel()
	for _, p := range goList(t, "./...") {
		var files []string
		for _, name := range p.GoFiles {
			parsed, err := parser.ParseFile(token.NewFileSet(), filepath.Join(p.Dir, name), nil, parser.PackageClauseOnly|parser.ParseComments)
			if err != nil {
				t.Fatal(err)
			}
			if parsed.Doc != nil {
				files = append(files, name)
			}
		}
		if len(p.GoFiles) > 0 && len(files) != 1 {
			t.Errorf("%s: package comments in %q, want one", p.ImportPath, files)
		}
	}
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
			if slices.Contains([]string{".git", "bin", "data", "dist"}, name) || d.Name() == "testdata" {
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

const maxLines = 450

func TestPolicyFiles(t *testing.T) {
	t.Parallel()
	// Put together, so that this file does not have what it looks for.
	sleep, leftovers := "time."+"Sleep(", []string{"TO" + "DO", "FIX" + "ME", "XX" + "X"}
	outside := []string{"/" + "work/", "share" + "d/", "API" + ".md", "DESI" + "GN"}
	sources(t, func(path string, text []byte) {
		if strings.HasSuffix(path, ".go") {
			if lines := bytes.Count(text, []byte("\n")); lines > maxLines && !strings.HasSuffix(path, "_test.go") {
				t.Errorf("%s has %d lines: look for the second duty; more than %d is too many", path, lines, maxLines)
			}
			for _, word := range leftovers {
				if bytes.Contains(text, []byte(word)) {
					t.Errorf("%s has a %s", path, word)
				}
			}
			// In a synctest bubble a sleep costs nothing and is exact.
			if strings.HasSuffix(path, "_test.go") && bytes.Contains(text, []byte(sleep)) && !bytes.Contains(text, []byte("testing/synctest")) {
				t.Errorf("%s sleeps: wait for what happens, or use testing/synctest", path)
			}
		}
		for _, name := range outside {
			if bytes.Contains(text, []byte(name)) {
				t.Errorf("%s names %s, which nobody else has", path, name)
			}
		}
	})
}

// TestPolicyPackageSizes: whoever looks for something in a package reads its list of files.
func TestPolicyPackageSizes(t *testing.T) {
	t.Parallel()
	const most = 20
	for _, p := range goList(t, "./...") {
		if n := len(p.GoFiles); n > most {
			t.Errorf("%s has %d source files, at most %d are wanted: look for the second duty", p.ImportPath, n, most)
		}
	}
}

// TestPolicyWords: names that meant something only here have given way to those of the field.
func TestPolicyWords(t *testing.T) {
	t.Parallel()
	gone := map[*regexp.Regexp]string{ // put together, so that this file does not have what it looks for
		regexp.MustCompile(`\b[tT]` + `ide`):       "high-water mark",
		regexp.MustCompile(`(?i)spen` + `der`):     "lease client",
		regexp.MustCompile(`(?i)out` + `let`):      "channel queue",
		regexp.MustCompile(`(?i)\bru` + `ngs?\b`):  "level, threshold",
		regexp.MustCompile(`(?i)\brevi` + `sit`):   "redeliver",
		regexp.MustCompile(`leave by ` + `prio`):   "are sent, highest priority first",
		regexp.MustCompile(`\bshel` + `(f|ves)\b`): "a delivery is due",
		regexp.MustCompile(`\bkno` + `ck`):         "store breaker",
		regexp.MustCompile(`put to ` + `rest`):     "deferred until",
	}
	sources(t, func(path string, text []byte) {
		for word, better := range gone {
			if found := word.Find(text); found != nil {
				t.Errorf("%s says %q; say %s", path, found, better)
			}
		}
	})
}

// TestPolicyFloorPlan: the top level is fixed.
func TestPolicyFloorPlan(t *testing.T) {
	t.Parallel()
	plan := []string{"appliance", "wal", "raftstate", "httpapi", "sink", "web", "packaging", "go.mod", "go.sum", "Makefile", "README.md", "LICENSE"}
	cmd := exec.Command("git", "ls-files")
	cmd.Dir = ".."
	out, err := cmd.Output()
	var names []string
	if err == nil {
		names = strings.Fields(string(out))
	} else { // not a checkout: what is there, then
		entries, err := os.ReadDir("..")
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range entries {
			names = append(names, e.Name())
		}
		plan = append(plan, "bin", "data", "dist")
	}
	for _, name := range names {
		top, _, _ := strings.Cut(name, "/")
		if !strings.HasPrefix(top, ".") && !slices.Contains(plan, top) {
			t.Errorf("%s is not on the floor plan", top)
		}
	}
}
