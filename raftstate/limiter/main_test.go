package limiter

import (
	"testing"
	"time"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fixedWindow returns a LocalConfig.Window that never changes.
func fixedWindow(window time.Duration) func() time.Duration {
	return func() time.Duration { return window }
}

type fakePlans struct {
	window func() time.Duration
	limits LimitsFunc
}

func (p fakePlans) RateLimitWindow() time.Duration           { return p.window() }
func (p fakePlans) ForAccount(account string) (Limits, bool) { return p.limits(account) }
