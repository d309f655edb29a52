package monitor

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/wal/message"
)

// The periods for which arrivals are counted, in minutes.
const (
	oneMinute   = 1
	fiveMinutes = 5
	quarterHour = 15
	halfHour    = 30
	oneHour     = 60
)

const (
	// A slot or a report names only the busiest accounts, so that its size does not depend on the
	// number of accounts. An account that causes most of a provider's failures is among them.
	maxAccountsPerSlot   = 32
	maxAccountsPerReport = 4

	// minExcessFailures is by how many the failures must outnumber the arrivals. A plain majority
	// of a few messages often occurs by chance.
	minExcessFailures = 5
	// minRecentMessages is how many messages it takes to show that a provider has recovered.
	minRecentMessages = 10
)

// ArrivalCounter counts, for each provider, the messages that arrive and those that end as failed,
// undelivered or expired. A message whose recipient has opted out counts as neither. The methods
// are safe for concurrent use.
//
// A reported failure counts for the time at which the message was sent. Otherwise the few bounces
// that follow a newsletter would be the majority of a quiet period.
type ArrivalCounter struct {
	startedAt time.Time

	mu         sync.Mutex
	byProvider map[string]*providerWindows
}

type providerWindows struct {
	minute, hour slidingWindow[roster.Arrivals] // by account
	lastError    string
}

// NewArrivalCounter returns a counter that starts now.
func NewArrivalCounter() *ArrivalCounter {
	return &ArrivalCounter{startedAt: time.Now().Truncate(time.Millisecond),
		byProvider: map[string]*providerWindows{}}
}

func isProviderFailure(s message.Status) bool {
	return s == message.Failed || s == message.Undelivered || s == message.Expired
}

// Record counts a change of a message for the named provider.
func (c *ArrivalCounter) Record(provider string, change sink.OutcomeChange) {
	now, r, before := time.Now(), change.Record, change.Before
	if before.Status.Valid() && (before.At.Before(c.startedAt) || now.Sub(before.At) >= time.Hour) {
		return // the messages that were sent with this one are not counted either
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	w := c.byProvider[provider]
	if w == nil {
		w = &providerWindows{}
		w.minute.length, w.hour.length = time.Minute, time.Hour
		c.byProvider[strings.Clone(provider)] = w
	}
	failedAt := now
	// Acceptance stands for arrival until a report says otherwise, but not once two reports have.
	arrival := 1
	if countAcceptedAttempts(r) > 2 && len(r.RecipientStates) == 0 {
		arrival = 0
	}
	switch {
	case before.Status.IsSuccessful():
		w.add(r.Account, before.At, now, roster.Arrivals{Arrived: -arrival})
		failedAt = before.At
	case isProviderFailure(before.Status):
		w.add(r.Account, before.At, now, roster.Arrivals{Failed: -1})
	}
	switch {
	case r.Status.IsSuccessful():
		w.add(r.Account, change.After.At, now, roster.Arrivals{Arrived: arrival})
	case r.Error.IsOptOut():
	// A provider can accept each attempt and then ask for another, for as long as the message
	// lives. The first such report counts as a failure.
	case isProviderFailure(r.Status), r.Status.IsPending() && countAcceptedAttempts(r) <= 1:
		w.add(r.Account, failedAt, now, roster.Arrivals{Failed: 1})
		w.add(r.Account, now, now, roster.Arrivals{NewFailures: 1})
		w.lastError = "the latest is " + r.Status.String()
		if r.Error != nil {
			w.lastError += " (" + strings.TrimSpace(r.Error.Code+" "+r.Error.ChannelCode) + ")"
		}
	}
}

func countAcceptedAttempts(r *message.Record) (n int) {
	for _, a := range r.Attempts {
		if a.Outcome == sink.OutcomeSent.String() {
			n++
		}
	}
	return n
}

func (w *providerWindows) add(account string, at, now time.Time, delta roster.Arrivals) {
	for _, window := range []*slidingWindow[roster.Arrivals]{&w.minute, &w.hour} {
		if slot := window.slotAt(at, now); slot != nil {
			slot[account] = slot[account].Plus(delta)
			if len(slot) > maxAccountsPerSlot {
				keepBusiestAccounts(slot, maxAccountsPerSlot/2)
			}
		}
	}
}

// keepBusiestAccounts adds all but n accounts to the entry "".
func keepBusiestAccounts(counts roster.ArrivalsByAccount, n int) {
	volume := func(account string) int {
		return max(0, counts[account].Arrived) + counts[account].NewFailures
	}
	accounts := slices.DeleteFunc(slices.Collect(maps.Keys(counts)),
		func(account string) bool { return account == "" })
	slices.SortFunc(accounts, func(a, b string) int {
		return cmp.Or(cmp.Compare(volume(b), volume(a)), cmp.Compare(a, b))
	})
	for _, account := range accounts[min(n, len(accounts)):] {
		counts[""] = counts[""].Plus(counts[account])
		delete(counts, account)
	}
}

// Totals returns this node's counts by provider name.
func (c *ArrivalCounter) Totals() map[string]roster.ProviderArrivals {
	c.mu.Lock()
	defer c.mu.Unlock()
	totals := map[string]roster.ProviderArrivals{}
	for provider, w := range c.byProvider {
		byMinutes := map[int]roster.ArrivalsByAccount{}
		for _, minutes := range []int{oneMinute, fiveMinutes, quarterHour, halfHour, oneHour} {
			window, sums := &w.hour, roster.ArrivalsByAccount{}
			if minutes == oneMinute {
				window = &w.minute
			}
			for account, counts := range window.last(time.Duration(minutes) * time.Minute) {
				sums[account] = sums[account].Plus(counts)
			}
			keepBusiestAccounts(sums, maxAccountsPerReport)
			byMinutes[minutes] = sums
		}
		if len(byMinutes[oneHour]) == 0 {
			delete(c.byProvider, provider)
			continue
		}
		totals[provider] = roster.ProviderArrivals{ByMinutes: byMinutes, LastError: w.lastError}
	}
	return totals
}

// clusterArrivals holds each node's counts for one provider.
type clusterArrivals []roster.ProviderArrivals

// sum adds up a period for all accounts but one. If except is "", no account is left out.
func (c clusterArrivals) sum(minutes int, except string) (sum roster.Arrivals) {
	for _, node := range c {
		for account, counts := range node.ByMinutes[minutes] {
			if account == "" || account != except {
				sum = sum.Plus(counts)
			}
		}
	}
	sum.Arrived, sum.Failed = max(0, sum.Arrived), max(0, sum.Failed)
	return sum
}

// worstAccount returns the account with the most failures in the last 15 minutes.
func (c clusterArrivals) worstAccount() (worst string) {
	failures := map[string]int{}
	for _, node := range c {
		for account, counts := range node.ByMinutes[quarterHour] {
			if account != "" {
				failures[account] += counts.NewFailures
			}
		}
	}
	for _, account := range slices.Sorted(maps.Keys(failures)) {
		if failures[account] > failures[worst] {
			worst = account
		}
	}
	return worst
}

// failingPeriod returns the length of the shortest period in which most messages failed, or 0 if
// the provider is not failing. The longer periods serve providers with little traffic or late
// reports.
//
// One account's invalid recipients or short TTLs say nothing about the provider. If other accounts
// have used the provider recently, their messages must therefore be failing too.
func (c clusterArrivals) failingPeriod() (minutes int) {
	except := c.worstAccount()
	if c.sum(quarterHour, except) == (roster.Arrivals{}) {
		except = ""
	}
	if !c.isStillFailing(except) {
		return 0
	}
	for _, minutes := range []int{fiveMinutes, quarterHour, halfHour, oneHour} {
		all, others := c.sum(minutes, ""), c.sum(minutes, except)
		if all.Failed >= all.Arrived+minExcessFailures && others.Failed > others.Arrived {
			return minutes
		}
	}
	return 0
}

// isStillFailing reports whether failures keep coming, at more than a quarter of the rate of the
// most recent messages. That is well below a half, so that the alert does not flap.
func (c clusterArrivals) isStillFailing(except string) bool {
	var recent roster.Arrivals
	for _, minutes := range []int{oneMinute, fiveMinutes, quarterHour} {
		if recent = c.sum(minutes, except); recent.Arrived+recent.Failed >= minRecentMessages {
			break
		}
	}
	return 4*recent.NewFailures > recent.Arrived+recent.Failed
}

// lastError returns the error of a recent failure, from this node if it has seen any.
func (c clusterArrivals) lastError() (text string) {
	for _, node := range c {
		if (clusterArrivals{node}).sum(quarterHour, "").NewFailures > 0 {
			text = cmp.Or(text, node.LastError)
		}
	}
	return text
}
