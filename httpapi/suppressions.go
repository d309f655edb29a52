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

	"github.com/nyaruka/phonenumbers"

	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// suppressionBatchSize is the maximum number of suppression list entries that are read or written
// at a time. Working in batches keeps a long list from blocking other work.
const suppressionBatchSize = 1000

// listSuppressions handles GET /v1/suppressions. It responds with one page as JSON, or with the
// whole list as CSV.
func (a *API) listSuppressions(req *apiRequest) error {
	// The cursor may be a phone number that starts with "+". Escape each "+", so that query parsing
	// does not turn it into a space.
	query := strings.ReplaceAll(dropEmptyParameters(req.r.URL.RawQuery), "+", "%2B")
	values, p := parseParameters(query)
	if p != nil {
		return p
	}
	asCSV, p := req.negotiateCSV(values.Get("format"))
	if p != nil {
		return p
	}
	q := message.Query{}
	limit := cmp.Or(values.Get("limit"), strconv.Itoa(defaultPageSize))
	if violation := applyQueryParameter(&q, "limit", limit); violation != "" {
		return InvalidParameter("limit", violation)
	}
	if asCSV {
		q.Limit = suppressionBatchSize
	}
	for cursor, hasMore := values.Get("cursor"), true; hasMore; {
		list, err := a.cfg.Messages.ListSuppressions(
			req.r.Context(), req.principal.Account, cursor, q.Limit+1)
		if err != nil {
			return fmt.Errorf("read suppression list: %w", err)
		}
		cursor = ""
		hasMore = len(list) > q.Limit
		if hasMore {
			cursor = list[q.Limit].Address
			list = list[:q.Limit]
		}
		if !asCSV {
			page := Page[message.Suppression]{Data: list, HasMore: hasMore, NextCursor: cursor}
			return req.writeJSON(page)
		}
		text := []byte(nil)
		if req.status == 0 {
			req.setCSVHeaders("suppressions")
			req.status = http.StatusOK
			text = []byte("address,reason,created_at\n")
		}
		// Addresses contain no commas or quotes, so they need no CSV escaping.
		for _, entry := range list {
			createdAt := entry.CreatedAt.Format(time.RFC3339)
			text = fmt.Appendf(text, "%s,%s,%s\n", entry.Address, entry.Reason, createdAt)
		}
		_, _ = req.w.Write(text) // fails only if the client has disconnected
	}
	return nil
}

// suppressionOverheadBytes estimates how much storage a suppression list entry needs, not counting
// the suppressed address. The estimate includes the account and the index entry.
const suppressionOverheadBytes = 100

// updateSuppressions handles PUT and DELETE /v1/suppressions/{address}, and PUT /v1/suppressions
// with a CSV body.
func (a *API) updateSuppressions(req *apiRequest) error {
	// A catch-all parameter of httprouter includes the leading slash.
	address := strings.TrimPrefix(req.params.ByName("address"), "/")
	address = message.StripDisplayName(address)
	suppressions := []message.Suppression{
		{Account: req.principal.Account, Address: normalizeSuppressedAddress(address)},
	}
	if req.r.Method == http.MethodPut {
		err := req.withRequestBody(&a.nonMessageBodyBudget, func(text []byte) (err error) {
			suppressions, err = a.parseSuppressions(req, address, text)
			return err
		})
		if err != nil {
			return err
		}
	}
	for chunk := range slices.Chunk(suppressions, suppressionBatchSize) {
		if err := a.applySuppressions(req, chunk); err != nil {
			return fmt.Errorf("change suppression list: %w", err)
		}
	}
	req.writeResponse(http.StatusNoContent, nil)
	return nil
}

// normalizeSuppressedAddress is like message.NormalizeRecipient, but also removes a national prefix
// from a phone number, such as the 0 in +490151…. No message is sent to a number with such a
// prefix, so an entry with the prefix would suppress nothing.
func normalizeSuppressedAddress(address string) string {
	if message.CheckPhoneNumber(address) == "" {
		if number, err := phonenumbers.Parse(address, ""); err == nil {
			address = phonenumbers.Format(number, phonenumbers.E164)
		}
	}
	return message.NormalizeRecipient(address)
}

// applySuppressions adds entries to the account's suppression list or, for a DELETE request,
// removes them. Only additions count against the storage quota.
func (a *API) applySuppressions(req *apiRequest, list []message.Suppression) error {
	if req.r.Method == http.MethodDelete {
		return a.cfg.Messages.UpdateSuppressions(req.r.Context(), list, 0)
	}
	size := 0
	for _, entry := range list {
		size += suppressionOverheadBytes + len(entry.Address)
	}
	return a.admission.withStorageQuota(req, size, func() error {
		maxEntries := req.principal.Plan.MaxSuppressions()
		return a.cfg.Messages.UpdateSuppressions(req.r.Context(), list, maxEntries)
	})
}

// parseSuppressions parses the body of a PUT request. If address is set, text is an optional JSON
// object with the reason. Otherwise text is CSV with the columns address, reason and created_at.
func (a *API) parseSuppressions(
	req *apiRequest, address string, text []byte,
) (list []message.Suppression, err error) {
	var input struct {
		Reason string `json:"reason"`
	}
	if address != "" && len(text) > 0 {
		if err := req.decodeJSON(text, &input); err != nil {
			return nil, err
		}
	}
	lines := [][]string{{address, input.Reason}}
	if address == "" {
		if p := checkContentType(req.r.Header, mediaTypeCSV); p != nil {
			return nil, p
		}
		reader := csv.NewReader(bytes.NewReader(bytes.TrimPrefix(text, payload.ByteOrderMark)))
		reader.FieldsPerRecord = -1
		if lines, err = reader.ReadAll(); err != nil {
			return nil, problem.New(problem.Malformed, "The body is not valid CSV (RFC 4180).")
		}
	}
	for i, line := range lines {
		if i == 0 && line[0] == "address" {
			continue // the header row
		}
		line = append(line, "", "")
		recipient := message.TrimAddress(message.StripDisplayName(line[0]))
		entry := message.Suppression{
			Account:   req.principal.Account,
			Address:   normalizeSuppressedAddress(recipient),
			Reason:    cmp.Or(line[1], message.ReasonManual),
			CreatedAt: req.startedAt,
		}
		// A recipient that is not an address is accepted only if it is a valid recipient ID for one
		// of the account's providers. Anything else is probably a mistyped address, and would
		// suppress nothing.
		ok := message.NormalizeAddress(recipient) != "" ||
			a.cfg.IsRecipientID(entry.Account, recipient)
		ok = ok && slices.Contains(message.SuppressionReasons, entry.Reason)
		if line[2] != "" && ok {
			entry.CreatedAt, ok = payload.ParseTime(line[2])
		}
		if !ok {
			const format = "Nothing was changed. Entry %d must be an email address, a phone " +
				"number that starts with +, or a recipient ID of one of the account's providers, " +
				"optionally followed by a reason (%s) and an RFC 3339 timestamp."
			detail := fmt.Sprintf(format, i+1, strings.Join(message.SuppressionReasons, ", "))
			return nil, problem.New(problem.Invalid, detail)
		}
		list = append(list, entry)
	}
	return list, nil
}
