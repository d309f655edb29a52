//go:build system

package upgrade

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"forebay/appliance/test/appliancetest"
	"forebay/wal/compat"
)

// build is a forebay binary. The exported fields are the output of `forebay version`.
type build struct {
	name, path string
	config     string // its forebay.yaml; if empty, the nodes use the defaults
	// initialFormat, if set, is the format version of the clusters that start with this build.
	initialFormat compat.Version

	Version string       `json:"version"`
	Commit  string       `json:"commit"`
	Formats compat.Range `json:"format_versions"`
}

func describeBuild(t *testing.T, name, path string) *build {
	t.Helper()
	path, err := filepath.EvalSymlinks(path)
	must(t, "find "+name, err)
	b := &build{name: name, path: path}
	out, err := outputOf(path, "version", "--output", "json")
	must(t, "run "+name, err)
	must(t, "decode the version of "+name, json.Unmarshal([]byte(out), b))
	t.Logf("%s is version %s, commit %s, format version %s", name, b.Version, b.Commit, b.Formats)
	return b
}

func currentSource(t *testing.T) *build {
	t.Helper()
	return describeBuild(t, "the current source", appliancetest.BinaryPath(t))
}

func lastRelease(t *testing.T) *build {
	t.Helper()
	path, err := outputOf("../../../../packaging/scripts/build-last-release.sh", "binary")
	must(t, "build the last release", err)
	return describeBuild(t, "the last release", path)
}

func release(t *testing.T, version string) *build {
	t.Helper()
	path, err := outputOf("../../../../packaging/scripts/build-last-release.sh", "binary", version)
	must(t, "build release "+version, err)
	return describeBuild(t, "release "+version, path)
}

func nextRelease(t *testing.T) *build {
	t.Helper()
	return describeBuild(t, "the next release", buildNextRelease())
}

// buildNextRelease ends the process if the build fails. If it only failed the test, a mutant that
// does not compile would count as detected.
var buildNextRelease = sync.OnceValue(func() (path string) {
	path = filepath.Join(buildDir, "forebay")
	if _, err := outputOf("go", "run", "./nextrelease", path); err != nil {
		log.Fatalf("build the next release: %v", err)
	}
	return path
})

// buildDir holds the binary of the simulated next release.
var buildDir string

func TestMain(m *testing.M) {
	// The tests spend most of their time waiting for elections and restarts, so run more of them in
	// parallel than there may be CPUs. A flag on the command line overrides this value.
	if err := flag.Set("test.parallel", "4"); err != nil {
		log.Fatal(err)
	}
	var err error
	buildDir, err = os.MkdirTemp("", "forebay-next-")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(buildDir)
	defer appliancetest.RemoveBuiltBinary()
	m.Run()
}

// outputOf runs a program and returns its stdout. An error includes the program's stderr.
func outputOf(program string, args ...string) (string, error) {
	var stderr bytes.Buffer
	cmd := exec.Command(program, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%w\n%s", err, &stderr)
	}
	return strings.TrimSpace(string(out)), nil
}

func must(t *testing.T, action string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", action, err)
	}
}
