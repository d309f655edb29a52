package limiter

import (
	"cmp"
	"strings"
	"time"
)

// quotaPeriodKinds lists the kinds of quota. The order matters when a client has exceeded both the
// daily and the monthly message quota: the quota listed first determines the retry delay.
//
// A quota limits the number of messages, or of stored bytes, in one period. A period is a calendar
// day or month in the account's time zone.
//
// The State type enforces a quota by treating it as the rate limit of a pseudo-account named
// ACCOUNT/DATE. The window of that rate limit is longer than the period, so spent tokens never
// expire within the period. The next period starts fresh, because its pseudo-account has a new
// name. As a result, every guarantee for rate limits also holds for quotas, and only the code that
// acquires tokens has to know the date.
var quotaPeriodKinds = [...]struct {
	reason RejectionReason
	// dateLayout is the time.Format layout of the date that is part of a quota's key. No two
	// layouts in this table have the same length, so the length of a key's date identifies the kind
	// of quota.
	dateLayout    string
	months, days  int
	window        time.Duration
	unitsPerToken int64 // how many messages (or bytes, for the storage quota) one token stands for
}{
	{ReasonMonthlyQuota, "2006-01", 1, 0, 32 * 24 * time.Hour, 1},
	{ReasonDailyQuota, "2006-01-02", 0, 1, 26 * time.Hour, 1},
	{ReasonStorageQuota, "2006-01-02 bytes", 0, 1, 26 * time.Hour, StorageUnitBytes},
}

// StorageUnitBytes is the number of bytes that one token from Permit.AcquireStorage covers. Sizes
// are rounded up to whole units. The rounding accounts for the overhead that every stored item has
// in addition to its content.
const StorageUnitBytes = 1 << 10

const (
	// unlimitedQuota is larger than any real quota. It is still small enough that the token bucket
	// arithmetic does not overflow when the window is a month long.
	unlimitedQuota = 1_000_000_000
	// A node takes tokens from a daily or monthly quota in advance. Until the node has measured an
	// account's demand, it takes only a few: max(minQuotaPrefetchTokens,
	// quota/quotaToPrefetchRatio). The amount is small because, if the node crashes, the account
	// cannot use those tokens until that day or month is over.
	minQuotaPrefetchTokens, quotaToPrefetchRatio = 8, 1024
)

// limitsForAccountOrQuota returns the limits that apply to name. name is either an account or a
// QuotaPeriod.QuotaKey. A QuotaKey identifies an account's quota for one day or month.
func (f LimitsFunc) limitsForAccountOrQuota(name string) (Limits, bool) {
	account, date, _ := strings.Cut(name, "/")
	l, ok := f(account)
	for i, kind := range quotaPeriodKinds {
		if len(date) == len(kind.dateLayout) {
			l = l.limitsEnforcingQuota(i)
		}
	}
	return l, ok
}

func (l Limits) hasQuota() bool { return l.QuotaLimits != [len(quotaPeriodKinds)]int64{} }

// limitsEnforcingQuota returns the limits that enforce the quota of kind quotaPeriodKinds[i].
func (l Limits) limitsEnforcingQuota(i int) Limits {
	return Limits{
		Rate:          cmp.Or(l.QuotaLimits[i], unlimitedQuota),
		Burst:         max(l.QuotaLimits[i], unlimitedQuota),
		MaxConcurrent: unlimitedQuota,
		ShadowMode:    l.ShadowMode,
		WindowMillis:  quotaPeriodKinds[i].window.Milliseconds(),
	}
}

// QuotaPeriod is a day or month for which an account has a quota.
type QuotaPeriod struct {
	Name  string `json:"period"`
	Limit int64  `json:"limit"`
	// Remaining is not set by Client.CurrentQuotaPeriods; the caller fills it in.
	Remaining int64     `json:"remaining"`
	EndsAt    time.Time `json:"ends_at"`

	Length          time.Duration   `json:"-"`
	UnitsPerToken   int64           `json:"-"` // how many messages or bytes one token stands for
	RejectionReason RejectionReason `json:"-"` // the rejection reason when the quota is exceeded
	QuotaKey        string          `json:"-"` // the quota's key in State, in the form ACCOUNT/DATE
	Limits          Limits          `json:"-"`
}

// CurrentQuotaPeriods returns the current period of each quota that the account has. The caller
// must not modify the result.
func (c *Client) CurrentQuotaPeriods(account string, l Limits) []QuotaPeriod {
	if !l.hasQuota() {
		return nil
	}
	acct := c.accounts.getOrCreateAndLock(account, l)
	defer acct.mu.Unlock()
	return c.quotaPeriodsLocked(acct, l)
}

func (c *Client) quotaPeriodsLocked(acct *accountState, l Limits) []QuotaPeriod {
	if !l.hasQuota() {
		return nil
	}
	now := c.cfg.WallClock()
	if n := len(acct.quotaPeriods); n > 0 && now.Before(acct.quotaPeriods[n-1].EndsAt) {
		return acct.quotaPeriods
	}

	zone, err := time.LoadLocation(l.TimeZone)
	// Fall back to UTC if the time zone cannot be loaded. That is unlikely, because the node that
	// saved the time zone setting was able to load the zone.
	if err != nil {
		zone = time.UTC
	}

	acct.quotaPeriods = nil
	for i, kind := range quotaPeriodKinds {
		date := now.In(zone).Format(kind.dateLayout)
		start, _ := time.ParseInLocation(kind.dateLayout, date, zone)
		end := start.AddDate(0, kind.months, kind.days)
		if l.QuotaLimits[i] > 0 {
			acct.quotaPeriods = append(acct.quotaPeriods, QuotaPeriod{
				Name:            kind.reason.String(),
				Limit:           l.QuotaLimits[i] * kind.unitsPerToken,
				EndsAt:          end,
				Length:          end.Sub(start),
				UnitsPerToken:   kind.unitsPerToken,
				RejectionReason: kind.reason,
				QuotaKey:        acct.account + "/" + date,
				Limits:          l.limitsEnforcingQuota(i),
			})
		}
	}
	return acct.quotaPeriods
}
