//go:build system

package config_test

import (
	"fmt"
	"math"
	"os"
	"runtime/debug"
	"strings"
	"testing"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/wal/message"
)

// The test re-executes its own binary inside a real cgroup, and the child prints the memory limits
// that it detects.
func TestAvailableMemoryIsLowestCgroupLimit(t *testing.T) {
	const (
		childEnv  = "FOREBAYTEST_PRINT_MEMORY"
		format    = "available %d, GOMEMLIMIT %d\n"
		lowLimit  = 384 * config.MiB
		highLimit = 512 * config.MiB
	)
	if os.Getenv(childEnv) != "" {
		fmt.Printf(format, int64(config.AvailableMemory()), debug.SetMemoryLimit(-1))
		return
	}
	testBinary, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	testRunFlag := "-test.run=^" + t.Name() + "$"
	for name, limits := range map[string]struct{ sliceLimit, unitLimit message.Size }{
		"limit on the unit":          {0, lowLimit},
		"limit on the parent slice":  {lowLimit, 0},
		"the unit's limit is lower":  {highLimit, lowLimit},
		"the slice's limit is lower": {lowLimit, highLimit},
	} {
		t.Run(name, func(t *testing.T) {
			unitCgroup := appliancetest.NewCgroup(t, int64(limits.sliceLimit)).
				NewChild(int64(limits.unitLimit))
			cmd := unitCgroup.Command(testBinary, testRunFlag)
			cmd.Env = append(os.Environ(), childEnv+"=1", "GOMEMLIMIT=")
			out, err := cmd.CombinedOutput()
			want := fmt.Sprintf(format, int64(lowLimit), int64(math.MaxInt64))
			if err != nil || !strings.Contains(string(out), want) {
				t.Errorf("got %q, %v; want %q", out, err, want)
			}
		})
	}
}
