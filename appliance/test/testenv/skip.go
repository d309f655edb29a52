package testenv

import (
	"bytes"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"

	"forebay/appliance/test/testenv/sim"
)

// Require skips the test with the given reason unless a prerequisite is met.
//
// synctest.Test ignores a skip in its bubble, and the test then passes without having run. Require
// therefore fails a test that calls it there, even if the prerequisite is met. sim.Run is safe.
func Require(tb testing.TB, isMet bool, reason string) {
	tb.Helper()
	if isInBubble() && sim.NetworkOf(tb) == nil {
		tb.Fatalf("synctest.Test would hide the skip %q; check the prerequisite before it", reason)
	}
	if !isMet {
		tb.Skip(reason)
	}
}

func isInBubble() bool {
	stack := make([]byte, 256)
	header, _, _ := bytes.Cut(stack[:runtime.Stack(stack, false)], []byte("\n"))
	return bytes.Contains(header, []byte("synctest bubble"))
}

// RequireProgram returns the path of an installed program, or skips the test. It searches PATH and
// then the directories for system programs, which are not in an ordinary user's PATH on Debian.
func RequireProgram(tb testing.TB, name string) (path string) {
	tb.Helper()
	for _, dir := range []string{"", "/usr/sbin/", "/sbin/"} {
		if file, err := exec.LookPath(dir + name); err == nil {
			path = file
			break
		}
	}
	Require(tb, path != "", name+" is not installed")
	return path
}

// RequireRoot skips the test unless it runs as root.
func RequireRoot(tb testing.TB) {
	tb.Helper()
	Require(tb, os.Geteuid() == 0, "the test needs root")
}

// The messages of the two markers. packaging/scripts/test.sh allows only these skips in CI.
const (
	skippedWithShort = "skipped with -short: the test is slow"
	skippedWithRace  = "skipped with -race: "
)

// SkipIfShort marks a test as slow, which moves it from `make test` to `make test-acceptance`.
//
// The latter finds its tests by searching the source for this call. SkipIfShort therefore fails
// the test if its caller is a helper or a subtest, because neither target would run that test.
func SkipIfShort(t testing.TB) {
	t.Helper()
	pc, _, _, _ := runtime.Caller(1)
	if caller := runtime.FuncForPC(pc).Name(); !strings.HasSuffix(caller, "."+t.Name()) {
		t.Fatalf("%s calls testenv.SkipIfShort; move the call to the top-level test function", caller)
	}
	Require(t, !testing.Short(), skippedWithShort)
}

// RaceReason says why a test does not run with the race detector.
type RaceReason string

const (
	// TooSlowToRace is for long loads and measurements of memory, which the race detector makes
	// several times slower. They are raced if FOREBAYTEST_RACE_SLOW is set, as in `make soak`.
	TooSlowToRace RaceReason = "the test is too slow; set FOREBAYTEST_RACE_SLOW=1 to run it"
	// RaftAddressRace is for tests that change a cluster member's address. hashicorp/raft 1.7.3 then
	// reads the member's unchanged ID without holding its lock, and the race detector cannot ignore
	// a dependency.
	RaftAddressRace RaceReason = "see https://github.com/hashicorp/raft/issues/681"
)

// SkipIfRace skips the test if it was built with the race detector.
func SkipIfRace(tb testing.TB, reason RaceReason) {
	tb.Helper()
	isRequested := reason == TooSlowToRace && os.Getenv("FOREBAYTEST_RACE_SLOW") != ""
	Require(tb, !raceBuild || isRequested, skippedWithRace+string(reason))
}
