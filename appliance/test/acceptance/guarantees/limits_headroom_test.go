package guarantees

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/raftstate/account"
)

// submitBatchOfPriorities returns one letter for each result: a for accepted, or r for rejected.
func submitBatchOfPriorities(t *testing.T, n *appliancetest.Node, key, query, priorities string) (results string) {
	t.Helper()
	var lines []string
	for priority := range strings.FieldsSeq(priorities) {
		lines = append(lines, acceptance.ArchiveMessageWithPriority(priority))
	}
	_, text := requestWithAPIKey(t, n, key, "/v1/messages/batch"+query, "application/x-ndjson",
		strings.Join(lines, "\n"))
	for line := range strings.Lines(text) {
		results += map[bool]string{true: "a", false: "r"}[strings.Contains(line, `"accepted"`)]
	}
	return results
}

// A newsletter takes all that it can get on one node, while login codes arrive at another.
func TestNewsletterLeavesRoomForLoginCodes(t *testing.T) {
	testenv.SkipIfShort(t)
	for _, nodeCount := range []int{1, 3} {
		t.Run(fmt.Sprint("nodes=", nodeCount), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				const rate, window = 200, 10 * time.Second
				c := appliancetest.StartCluster(t, nodeCount,
					acceptance.WithSmallPlan(window,
						account.Plan{RequestsPerMinute: rate, Burst: 50, MaxConcurrent: 20}))
				key := acceptance.EnsureAccountOnSmallPlan(t, c.Nodes[1])
				c.WaitForAPIKey(key)
				accepted := 0
				for i := range 2 * window / (500 * time.Millisecond) {
					accepted += strings.Count(submitBatchOfPriorities(t, c.Nodes[1], key, "",
						strings.Repeat("low ", 60)), "a")
					if i%2 == 1 {
						resp, text := requestWithAPIKey(t, c.Nodes[uint16(nodeCount)], key, "/v1/messages",
							"application/json", acceptance.ArchiveMessageWithPriority("critical"))
						if resp.status != 202 {
							t.Errorf("code %d: %s", i/2, text)
						}
					}
					time.Sleep(500 * time.Millisecond)
				}
				if accepted < 2*rate*3/4 {
					t.Errorf("the newsletter got only %d messages in two windows", accepted)
				}
			})
		})
	}
}

func TestLowPriorityStopsAtHeadroom(t *testing.T) {
	testenv.SkipIfShort(t)
	for _, c := range []struct {
		name                  string
		plan                  account.Plan
		wantLow, wantCritical int
	}{
		{"burst", account.Plan{RequestsPerMinute: 100, Burst: 20}, 18, 2},
		{"window", account.Plan{RequestsPerMinute: 20, Burst: 20}, 18, 2},
		{"two messages", account.Plan{RequestsPerMinute: 2, Burst: 2}, 1, 1},
		{"one message", account.Plan{RequestsPerMinute: 1, Burst: 1}, 1, 0},
		{"only low", account.Plan{RequestsPerMinute: 20, Burst: 20, HighestPriority: "low"}, 20, 0},
		{"day", account.Plan{RequestsPerMinute: 100, Burst: 100, MessagesPerDay: 9}, 8, 1},
		{"month", account.Plan{RequestsPerMinute: 100, Burst: 100, MessagesPerMonth: 20}, 18, 2},
		{"bytes", account.Plan{RequestsPerMinute: 100, Burst: 100, BytesPerDay: 20 << 10}, 18, 2},
		{"quota of one", account.Plan{RequestsPerMinute: 100, Burst: 100, MessagesPerDay: 1}, 1, 0},
		{"quota for only low",
			account.Plan{RequestsPerMinute: 100, Burst: 100, MessagesPerDay: 9, HighestPriority: "low"}, 9, 0},
	} {
		for _, eventLoop := range []bool{true, false} {
			t.Run(fmt.Sprint(c.name, "/event_loop=", eventLoop), func(t *testing.T) {
				acceptance.RunOnVirtualTime(t, func(t *testing.T) {
					plan := c.plan
					plan.MaxConcurrent = 4
					n := appliancetest.Start(t, acceptance.WithSmallPlan(time.Minute, plan), func(c *config.Config) {
						c.HTTP.EventLoop = eventLoop
					})
					key := acceptance.EnsureAccountOnSmallPlan(t, n)
					sendAll := func(priority string) (accepted int, last rateLimitResponse) {
						for ; ; accepted++ {
							last, _ = requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
								acceptance.ArchiveMessageWithPriority(priority))
							if last.status != 202 {
								return accepted, last
							}
						}
					}
					low, lowRejection := sendAll("low")
					critical, criticalRejection := sendAll("critical")
					if strings.Contains(lowRejection.Detail, "is reserved") != (c.wantCritical > 0) ||
						strings.Contains(criticalRejection.Detail, "is reserved") {
						t.Errorf("low got %q, and critical got %q", lowRejection.Detail, criticalRejection.Detail)
					}
					if low != c.wantLow || critical != c.wantCritical {
						t.Errorf("accepted %d low and %d critical, want %d and %d",
							low, critical, c.wantLow, c.wantCritical)
					}
					if c.name != "burst" {
						return // package limiter tests the long waits
					}
					time.Sleep(time.Second)
					_, rejection := sendAll("low")
					time.Sleep(time.Duration(rejection.RetryAfter) * time.Second)
					if low, _ = sendAll("low"); low == 0 || rejection.Code != "burst_limited" {
						t.Errorf("accepted %d after the rejection %+v", low, rejection)
					}
				})
			})
		}
	}
}

func TestOnlyLowLinesOfBatchStopAtHeadroom(t *testing.T) {
	testenv.SkipIfShort(t)
	for limit, plan := range map[string]account.Plan{
		"rate":  {RequestsPerMinute: 30, Burst: 30, MaxConcurrent: 4},
		"month": {RequestsPerMinute: 100, Burst: 100, MaxConcurrent: 4, MessagesPerMonth: 30},
		"bytes": {RequestsPerMinute: 100, Burst: 100, MaxConcurrent: 4, BytesPerDay: 30 << 10},
	} {
		for query, want := range map[string]string{"": "araarr", "?ordered=true": "ar"} {
			t.Run(limit+query, func(t *testing.T) {
				acceptance.RunOnVirtualTime(t, func(t *testing.T) {
					n := appliancetest.Start(t, acceptance.WithSmallPlan(time.Minute, plan))
					key := acceptance.EnsureAccountOnSmallPlan(t, n)
					if got := submitBatchOfPriorities(t, n, key, query,
						strings.Repeat("low normal low ", 9)); got != strings.Repeat("a", 27) {
						t.Errorf("below the headroom: got %s", got)
					}
					if got := submitBatchOfPriorities(t, n, key, query,
						"critical low high normal low critical"); got != want {
						t.Errorf("got %s, want %s", got, want)
					}
				})
			})
		}
	}
}

// The newsletter follows Retry-After from node to node, until it is told to wait for the next month.
func TestNewsletterGetsNineTenthsOfQuotaInCluster(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		plan := account.Plan{RequestsPerMinute: 6000, Burst: 1000, MaxConcurrent: 20, MessagesPerMonth: 100}
		c := appliancetest.StartCluster(t, 3, acceptance.WithSmallPlan(time.Minute, plan))
		key := acceptance.EnsureAccountOnSmallPlan(t, c.Nodes[1])
		c.WaitForAPIKey(key)
		sendAll := func(priority string) (accepted int, last rateLimitResponse) {
			for i := 0; last.RetryAfter <= 1 && i < 200; i++ {
				time.Sleep(time.Duration(last.RetryAfter) * time.Second)
				n := c.Nodes[uint16(1+min(i, 1))] // the first node keeps what it has prefetched
				last, _ = requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
					acceptance.ArchiveMessageWithPriority(priority))
				if last.status == 202 {
					accepted++
				}
			}
			return accepted, last
		}
		low, rejection := sendAll("low")
		now := time.Now().UTC()
		untilNextMonth := time.Date(now.Year(), now.Month()+1, 1, 0, 0, 0, 0, time.UTC).Sub(now)
		if late := time.Duration(rejection.RetryAfter)*time.Second - untilNextMonth; late < 0 || late > 2*time.Second ||
			fmt.Sprint(rejection.ViolatedPolicies) != "[month]" {
			t.Errorf("got %+v, want to wait %v", rejection, untilNextMonth)
		}
		if critical, _ := sendAll("critical"); low != 90 || critical != 10 {
			t.Errorf("accepted %d low and %d critical, want 90 and 10", low, critical)
		}
	})
}
