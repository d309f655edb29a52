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

	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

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
			text = fmt.Appendf(text, "%s,%s,%s\n", l.Address, l.Reason, l.CreatedAt.Format(time.RFC3339))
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
	address = message.StripDisplayName(address)
	list := []message.Suppression{{Account: x.who.Account, Address: message.NormalizeAddress(address)}}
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
		return a.cfg.Messages.UpdateSuppressions(x.r.Context(), list, 0)
	}
	size := 0
	for _, l := range list {
		size += entryBytes + len(l.Address)
	}
	return a.admission.storing(x, size, func() error {
		return a.cfg.Messages.UpdateSuppressions(x.r.Context(), list, x.who.Plan.MaxSuppressions())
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
			Account:   x.who.Account,
			Address:   message.NormalizeAddress(message.TrimAddress(message.StripDisplayName(line[0]))),
			Reason:    cmp.Or(line[1], message.ReasonManual),
			CreatedAt: x.start,
		}
		ok := l.Address != "" && slices.Contains(message.SuppressionReasons, l.Reason)
		if line[2] != "" && ok {
			l.CreatedAt, ok = payload.ParseTime(line[2])
		}
		if ok {
			list = append(list, l)
		} else if i > 0 || line[0] != "address" { // the first line may name the columns
			const rule = "Nothing was changed. " +
				"Entry %d must be an e-mail address or a phone number with +. " +
				"It may have one of the reasons %s, and a time in RFC 3339."
			detail := fmt.Sprintf(rule, i+1, strings.Join(message.SuppressionReasons, ", "))
			return nil, problem.New(problem.Invalid, detail)
		}
	}
	return list, nil
}
