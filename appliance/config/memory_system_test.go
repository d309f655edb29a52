//go:build system

package config_test

import (
	"fmt"
	"math"
	"os"
	"runtime/debug"
	"strings"
	"testing"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/wal/message"
)

// The test re-executes its own binary inside a real cgroup, and the child prints the memory limits
// that it detects.
func TestAvailableMemoryIsLowestCgroupLimit(t *testing.T) {
	const (
		childEnv = "FOREBAYTEST_PRINT_MEMORY"
		format   = "available %d, GOMEMLIMIT %d\n"
		low      = 384 * config.MiB
		high     = 512 * config.MiB
	)
	if os.Getenv(childEnv) != "" {
		fmt.Printf(format, int64(config.AvailableMemory()), debug.SetMemoryLimit(-1))
		return
	}
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	run := "-test.run=^" + t.Name() + "$"
	for name, limits := range map[string]struct{ slice, unit message.Size }{
		"limit on the unit":          {0, low},
		"limit on the parent slice":  {low, 0},
		"the unit's limit is lower":  {high, low},
		"the slice's limit is lower": {low, high},
	} {
		t.Run(name, func(t *testing.T) {
			unit := appliancetest.NewCgroup(t, int64(limits.slice)).NewChild(int64(limits.unit))
			cmd := unit.Command(self, run)
			cmd.Env = append(os.Environ(), childEnv+"=1", "GOMEMLIMIT=")
			out, err := cmd.CombinedOutput()
			want := fmt.Sprintf(format, int64(low), int64(math.MaxInt64))
			if err != nil || !strings.Contains(string(out), want) {
				t.Errorf("got %q, %v; want %q", out, err, want)
			}
		})
	}
}
