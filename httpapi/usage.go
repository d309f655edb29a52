package httpapi

import (
	"fmt"
	"net/http"
	"time"

	"forebay/wal/message"
)

// UsageView is the response to GET /v1/usage: an account's message counts for one month, by day
// (UTC), channel and status. Test messages and callbacks are not counted.
type UsageView struct {
	Account string            `json:"account"`
	Month   string            `json:"month"` // YYYY-MM
	Total   uint64            `json:"total"`
	Data    []DailyUsageCount `json:"data"`
}

// DailyUsageCount is the number of messages for one combination of day, channel and status.
type DailyUsageCount struct {
	Day     string `json:"day"` // YYYY-MM-DD
	Channel string `json:"channel"`
	Status  string `json:"status"`
	Count   uint64 `json:"count"`
}

// NewUsageView builds the usage report for an account and month from the store's counts.
func NewUsageView(
	account message.AccountID, month time.Time, counts []message.UsageCount,
) UsageView {
	u := UsageView{
		Account: account.Name().String(),
		Month:   month.Format("2006-01"),
		Data:    []DailyUsageCount{},
	}
	for _, c := range counts {
		u.Total += c.Count
		u.Data = append(u.Data, DailyUsageCount{
			Day:     c.Day.Format(time.DateOnly),
			Channel: c.Channel.String(),
			Status:  c.Status.String(),
			Count:   c.Count,
		})
	}
	return u
}

// CSV returns the counts as CSV (RFC 4180) with a header row. No cell contains client input, so
// there is no need for quoting and no risk of spreadsheet formula injection.
func (u UsageView) CSV() []byte {
	text := []byte("day,channel,status,count\n")
	for _, d := range u.Data {
		text = fmt.Appendf(text, "%s,%s,%s,%d\n", d.Day, d.Channel, d.Status, d.Count)
	}
	return text
}

func (a *API) getUsage(req *apiRequest) error {
	values, p := parseParameters(req.r.URL.RawQuery)
	if p != nil {
		return p
	}
	asCSV, p := req.negotiateCSV(values.Get("format"))
	if p != nil {
		return p
	}
	from, to, ok := ParseMonth(values.Get("month"), time.Now())
	if !ok {
		return InvalidParameter("month", "must be a month, such as 2026-11")
	}

	q := message.UsageQuery{Account: req.principal.Account, From: from, To: to}
	usageCounts, err := a.cfg.Messages.Usage(req.r.Context(), q)
	if err != nil {
		return fmt.Errorf("count usage: %w", err)
	}

	u := NewUsageView(message.AccountID(req.principal.Account), from, usageCounts)
	if !asCSV {
		return req.writeJSON(u)
	}

	text := u.CSV()
	if err := req.responseBudget.reserve(req, int64(len(text))); err != nil {
		return err
	}
	req.setCSVHeaders("usage-" + u.Month)
	req.writeResponse(http.StatusOK, text)
	return nil
}

// ParseMonth parses a month such as 2026-11 and returns the half-open UTC interval [from, to). An
// empty text selects the current month, according to the parameter now. The result ok is false if
// the text is malformed or the year is outside 2000 to 9998.
func ParseMonth(text string, now time.Time) (from, to time.Time, ok bool) {
	from = time.Date(now.UTC().Year(), now.UTC().Month(), 1, 0, 0, 0, 0, time.UTC)
	if text != "" {
		var err error
		from, err = time.Parse("2006-01", text)
		if err != nil || from.Year() < 2000 || from.Year() > 9998 {
			return from, to, false
		}
	}
	return from, from.AddDate(0, 1, 0), true
}
