package httpapi

import (
	"net/http"
	"strings"
	"testing"

	"forebay/wal/message"
)

const codeWithFallback = `{"channel":"whatsapp","to":"+4915112345678","body":"1234","priority":"critical",` +
	`"ttl_seconds":30,"fallback":{"channel":"sms","to":"+4915112345678","body":"1234"}}`

func allowCritical(c *Config) {
	c.Keys = fixedPlanKeyService{plan: Plan{
		RequestsPerMinute: 1000, Burst: 10, MaxConcurrent: 1000, HighestPriority: "critical",
	}}
}

// A login code's SMS must not wait behind a campaign.
func TestFallbackOfCriticalMessageIsCritical(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t, allowCritical)
		f.mustSubmit(t, codeWithFallback)
		first := f.wal.allRecords()[0]
		routed, stored := first.Fallback.Priority, first.FallbackRecord().Priority
		if routed != message.Critical || stored != message.Critical {
			t.Errorf("the fallback is routed as %v and stored as %v, want critical", routed, stored)
		}
	})
}

func TestBatchIsChargedForItsFallbacks(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		pool := &tokenPool{}
		f := newFixture(t, allowCritical, func(c *Config) { c.Limiter = tokenPoolLimiter{pool} })
		server := f.serve(t)
		for _, c := range []struct{ tokens, wantAccepted, wantLeft int64 }{{7, 3, 1}, {5, 2, 1}, {1, 0, 1}} {
			pool.remainingTokens = c.tokens
			accepted := int64(0)
			batch := strings.NewReader(strings.Repeat(codeWithFallback+"\n", 3))
			for _, result := range readBatchResults(t, sendBatch(t, server, batch).Body) {
				if result.Error == nil {
					accepted++
				} else if result.Error.Status != http.StatusTooManyRequests {
					t.Errorf("with %d tokens: got %+v, want 429", c.tokens, result.Error)
				}
			}
			if accepted != c.wantAccepted || pool.remainingTokens != c.wantLeft {
				t.Errorf("3 pairs with %d tokens: %d are accepted and %d tokens are left, want %d and %d",
					c.tokens, accepted, pool.remainingTokens, c.wantAccepted, c.wantLeft)
			}
		}
	})
}
