package httpapi

import (
	"bytes"
	"cmp"
	"encoding/csv"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/httpapi/body"
	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// Usage is the answer to GET /v1/usage: the number of an account's messages in a month, by day
// (UTC), channel and status. Test messages and callbacks are not counted.
type Usage struct {
	Account string     `json:"account"`
	Month   string     `json:"month"` // 2026-11
	Total   uint64     `json:"total"`
	Data    []UsageDay `json:"data"` // by day, channel and status
}

type UsageDay struct {
	Day     string `json:"day"` // 2026-11-23
	Channel string `json:"channel"`
	Status  string `json:"status"`
	Count   uint64 `json:"count"`
}

func UsageOf(account message.AccountID, month time.Time, counts []message.UsageCount) Usage {
	u := Usage{Account: account.Name().String(), Month: month.Format("2006-01"), Data: []UsageDay{}}
	for _, c := range counts {
		u.Total += c.Count
		u.Data = append(u.Data, UsageDay{
			Day:     c.Day.Format(time.DateOnly),
			Channel: c.Channel.String(),
			Status:  c.Status.String(),
			Count:   c.Count,
		})
	}
	return u
}

// CSV returns the counts as CSV (RFC 4180) with a line of column names. Nothing in it comes from
// clients, so no cell needs quotes, or could be a formula for a spreadsheet.
func (u Usage) CSV() []byte {
	text := []byte("day,channel,status,count\n")
	for _, d := range u.Data {
		text = fmt.Appendf(text, "%s,%s,%s,%d\n", d.Day, d.Channel, d.Status, d.Count)
	}
	return text
}

const typeCSV = "text/csv"

func (a *API) usage(x *exchange) error {
	values, p := parameters(x.r.URL.RawQuery, "month", "format")
	if p != nil {
		return p
	}
	asCSV, p := x.wantsCSV(values.Get("format"))
	if p != nil {
		return p
	}
	from, to, ok := Month(values.Get("month"), time.Now())
	if !ok {
		return BadParameter("month", "must be a month, such as 2026-11")
	}
	q := message.UsageQuery{Account: x.who.Account, From: from, To: to}
	counts, err := a.cfg.Messages.Usage(x.r.Context(), q)
	if err != nil {
		return fmt.Errorf("count usage: %w", err)
	}
	u := UsageOf(message.AccountID(x.who.Account), from, counts)
	if !asCSV {
		return x.writeJSON(u)
	}
	x.nameCSV("usage-" + u.Month)
	x.write(http.StatusOK, u.CSV())
	return nil
}

func (x *exchange) wantsCSV(format string) (bool, *problem.Problem) {
	asCSV := format == "csv" || format == "" && prefersCSV(x.r.Header[headerAccept])
	if format != "" && format != "json" && !asCSV {
		return false, BadParameter("format", "must be json or csv")
	}
	if p := checkAccept(x.r.Header, typeJSON); p != nil && format == "" && !asCSV {
		p.Detail = "The answer is " + typeJSON + " or " + typeCSV + "."
		return false, p
	}
	return asCSV, nil
}

func (x *exchange) nameCSV(name string) {
	x.set(headerContentType, typeCSV+"; charset=utf-8; header=present")
	x.set("X-Content-Type-Options", "nosniff")
	x.set("Cache-Control", "no-store")
	x.set("Content-Disposition", `attachment; filename="`+name+`.csv"`)
}

// prefersCSV reports whether Accept names CSV but not JSON, or excludes JSON.
func prefersCSV(accept []string) bool {
	names := func(kind string) bool { return strings.Contains(strings.Join(accept, ","), kind) }
	namesOnlyCSV := names(typeCSV) && !names(typeJSON)
	return accepts(accept, typeCSV) && (namesOnlyCSV || !accepts(accept, typeJSON))
}

// Month reads a month as clients write it, such as 2026-11. Without a text, it is the current one.
func Month(text string, now time.Time) (from, to time.Time, ok bool) {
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

type limitsView struct {
	Plan   string `json:"plan"`
	Mode   string `json:"mode"` // enforce, shadow, off
	Limits struct {
		RequestsPerMinute int   `json:"requests_per_minute"`
		Burst             int   `json:"burst"`
		Concurrent        int   `json:"concurrent"`
		WindowSeconds     int64 `json:"window_seconds,omitzero"`
		PerDay            int   `json:"per_day,omitzero"`
		PerMonth          int   `json:"per_month,omitzero"`
		BytesPerDay       int64 `json:"bytes_per_day,omitzero"`
	} `json:"limits"`
	Remaining map[string]int64 `json:"remaining,omitzero"` // by policy
	// Resets has the seconds until some of it is given back; 0 if nothing was used.
	Resets   map[string]int64 `json:"resets,omitzero"`
	InFlight int64            `json:"in_flight"`
	Refused  []Limited        `json:"rejected,omitzero"` // by this node
}

func (a *API) showLimits(x *exchange) error {
	plan := &x.who.Plan
	v := limitsView{Plan: plan.Name, Mode: "off", Refused: a.limited.of(x.who.Account)}
	v.Limits.RequestsPerMinute = plan.RequestsPerMinute
	v.Limits.Burst = plan.Burst
	v.Limits.Concurrent = plan.Concurrent
	v.Limits.PerDay = plan.PerDay
	v.Limits.PerMonth = plan.PerMonth
	q, limited := a.cfg.Limiter.Quota(&x.who)
	if !limited {
		return x.writeJSON(v)
	}
	v.Mode = cmp.Or(plan.Mode, account.ModeEnforce)
	v.Limits.WindowSeconds = wholeSeconds(q.Window)
	v.Remaining = map[string]int64{
		problem.PolicyMinute:     q.Rate,
		problem.PolicyBurst:      q.Burst,
		problem.PolicyConcurrent: q.Concurrent,
	}
	v.InFlight = q.InFlight
	v.Resets = map[string]int64{problem.PolicyMinute: 0, problem.PolicyBurst: 0}
	if q.Rate < int64(plan.RequestsPerMinute) {
		v.Resets[problem.PolicyMinute] = wholeSeconds(q.Reset)
	}
	if q.Burst < int64(plan.Burst) {
		v.Resets[problem.PolicyBurst] = wholeSeconds(q.Refill / time.Duration(plan.Burst))
	}
	for _, p := range q.Periods {
		if p.Reason == limiter.Bytes {
			v.Limits.BytesPerDay = p.Limit
		}
		v.Remaining[p.Name] = p.Left
		v.Resets[p.Name] = wholeSeconds(time.Until(p.Ends))
	}
	return x.writeJSON(v)
}

const keyBytes = 1 << 10 // that a key needs, rather more than less

func (a *API) rotateKey(x *exchange) error {
	var another string
	err := a.admission.storing(x, keyBytes, func() (err error) {
		another, err = a.cfg.Keys.RotateKey(x.r.Context(), Bearer(x.r.Header))
		return err
	})
	if err != nil {
		return fmt.Errorf("rotate key: %w", err)
	}
	return x.writeJSONStatus(http.StatusCreated, map[string]string{"key": another})
}

// withBody calls read with the body of a request that submits no message.
func (x *exchange) withBody(bodies *body.Budget, read func(text []byte) error) error {
	buf, p := bodies.Read(x.r, x.who.Account)
	x.received = true
	if p != nil {
		return p
	}
	defer bodies.Put(buf)
	wire.EndBody(x.r.Context())
	return read(buf.B)
}

// readJSON reads a body, and returns its size.
func (x *exchange) readJSON(bodies *body.Budget, into any) (size int, err error) {
	err = x.withBody(bodies, func(text []byte) error {
		size = len(text)
		return unmarshal(text, into)
	})
	return size, err
}

// readOptional reads a body that may be missing.
func (x *exchange) readOptional(bodies *body.Budget, into any) error {
	return x.withBody(bodies, func(text []byte) error {
		if len(text) == 0 {
			return nil
		}
		return unmarshal(text, into)
	})
}

func unmarshal(text []byte, into any) error {
	if err := json.Unmarshal(text, into, json.RejectUnknownMembers(true)); err != nil {
		return problem.FromJSON(err)
	}
	return nil
}

// suppressionsAtOnce is how many entries are read or written at a time, so that a long list keeps
// nobody else waiting.
const suppressionsAtOnce = 1000

// suppressions answers GET /v1/suppressions: with a page as JSON, or with the whole list as CSV.
func (a *API) suppressions(x *exchange) error {
	// The cursor may be a phone number.
	query := strings.ReplaceAll(filledIn(x.r.URL.RawQuery), "+", "%2B")
	values, p := parameters(query, "limit", "cursor", "format")
	if p != nil {
		return p
	}
	asCSV, p := x.wantsCSV(values.Get("format"))
	if p != nil {
		return p
	}
	q := message.Query{}
	limit := cmp.Or(values.Get("limit"), strconv.Itoa(defaultLimit))
	if rule := setParameter(&q, "limit", limit); rule != "" {
		return BadParameter("limit", rule)
	}
	if asCSV {
		q.Limit = suppressionsAtOnce
	}
	for from, more := values.Get("cursor"), true; more; {
		list, err := a.cfg.Messages.Suppressions(x.r.Context(), x.who.Account, from, q.Limit+1)
		if err != nil {
			return fmt.Errorf("read suppression list: %w", err)
		}
		from = ""
		more = len(list) > q.Limit
		if more {
			from = list[q.Limit].Address
			list = list[:q.Limit]
		}
		if !asCSV {
			page := Page[message.Suppression]{Data: list, HasMore: more, NextCursor: from}
			return x.writeJSON(page)
		}
		text := []byte(nil)
		if x.status == 0 {
			x.nameCSV("suppressions")
			x.status = http.StatusOK
			text = []byte("address,reason,created_at\n")
		}
		for _, l := range list { // addresses have no commas or quotes
			text = fmt.Appendf(text, "%s,%s,%s\n", l.Address, l.Reason, l.At.Format(time.RFC3339))
		}
		_, _ = x.w.Write(text) // an error means that the client has gone
	}
	return nil
}

// entryBytes is what an entry of a list needs beside its address, with its account and its place in
// an index.
const entryBytes = 100

// suppress answers PUT and DELETE of /v1/suppressions/{address}, and PUT /v1/suppressions with a
// CSV.
func (a *API) suppress(x *exchange) error {
	address := strings.TrimPrefix(x.params.ByName("address"), "/") // see openAPIPath
	address = message.WithoutName(address)
	list := []message.Suppression{{Account: x.who.Account, Address: message.ListedAs(address)}}
	if x.r.Method == http.MethodPut {
		err := x.withBody(&a.others, func(text []byte) (err error) {
			list, err = readSuppressions(x, address, text)
			return err
		})
		if err != nil {
			return err
		}
	}
	for some := range slices.Chunk(list, suppressionsAtOnce) {
		if err := a.changeSuppressions(x, some); err != nil {
			return fmt.Errorf("change suppression list: %w", err)
		}
	}
	x.write(http.StatusNoContent, nil)
	return nil
}

// changeSuppressions adds addresses to the account's suppression list, or removes them. Only what
// is added needs room.
func (a *API) changeSuppressions(x *exchange, list []message.Suppression) error {
	if x.r.Method == http.MethodDelete {
		return a.cfg.Messages.Suppress(x.r.Context(), list, 0)
	}
	size := 0
	for _, l := range list {
		size += entryBytes + len(l.Address)
	}
	return a.admission.storing(x, size, func() error {
		return a.cfg.Messages.Suppress(x.r.Context(), list, x.who.Plan.MostListed())
	})
}

// readSuppressions reads the reason for one address or, without an address, lines of addresses,
// reasons and times.
func readSuppressions(
	x *exchange, address string, text []byte,
) (list []message.Suppression, err error) {
	var in struct {
		Reason string `json:"reason"`
	}
	if address != "" && len(text) > 0 {
		if err := unmarshal(text, &in); err != nil {
			return nil, err
		}
	}
	lines := [][]string{{address, in.Reason}}
	if address == "" {
		if p := checkContentType(x.r.Header, typeCSV); p != nil {
			return nil, p
		}
		table := csv.NewReader(bytes.NewReader(bytes.TrimPrefix(text, payload.ByteOrderMark)))
		table.FieldsPerRecord = -1
		if lines, err = table.ReadAll(); err != nil {
			return nil, problem.New(problem.Malformed, "The body is not CSV (RFC 4180).")
		}
	}
	for i, line := range lines {
		line = append(line, "", "")
		l := message.Suppression{
			Account: x.who.Account,
			Address: message.ListedAs(message.CleanAddress(message.WithoutName(line[0]))),
			Reason:  cmp.Or(line[1], message.Manual),
			At:      x.start,
		}
		ok := l.Address != "" && slices.Contains(message.Reasons, l.Reason)
		if line[2] != "" && ok {
			l.At, ok = payload.ParseTime(line[2])
		}
		if ok {
			list = append(list, l)
		} else if i > 0 || line[0] != "address" { // the first line may name the columns
			const rule = "Nothing was changed. " +
				"Entry %d must be an e-mail address or a phone number with +. " +
				"It may have one of the reasons %s, and a time in RFC 3339."
			detail := fmt.Sprintf(rule, i+1, strings.Join(message.Reasons, ", "))
			return nil, problem.New(problem.Invalid, detail)
		}
	}
	return list, nil
}
