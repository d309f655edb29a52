package httpapi

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"forebay/httpapi/body"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/wal/message"
)

const (
	// maxImportedEntryBytes limits what an import keeps of its file: the addresses, and their other
	// values that are not the default.
	maxImportedEntryBytes = 4 << 20
	// importReaderBytes is the most that a suppressionFile holds: mainly 40 bytes for each
	// separator in a row.
	importReaderBytes = 512 << 10
)

// importSuppressions handles PUT /v1/suppressions, whose body is CSV. An invalid row must change
// nothing, so the whole file is read before any entry is stored.
func (a *API) importSuppressions(req *apiRequest) error {
	if p := checkContentType(req.r.Header, mediaTypeCSV); p != nil {
		return p
	}
	defaults, p := parseSuppressionDefaults(req.r.URL.RawQuery)
	if p != nil {
		return p
	}

	defer wire.ResetWriteDeadline(req.r.Context()) // the upload may have outlasted it

	entries := importedEntries{budget: req.bodyBudget, common: message.Suppression{
		Account: req.principal.Account, Reason: cmp.Or(defaults.reason, message.ReasonManual),
		CreatedAt: req.startedAt}}
	_ = entries.common.Scope.UnmarshalText([]byte(cmp.Or(defaults.scope, "all"))) // it is valid
	entries.text = req.bodyBudget.NewBuffer(req.principal.Account)
	defer req.bodyBudget.ReleaseBuffer(entries.text)

	skipped, err := a.readSuppressionFile(req, defaults, entries.add)
	if err != nil {
		return err
	}

	write := a.cfg.Messages.UpdateSuppressions
	if entries.count > suppressionBatchSize {
		write = a.cfg.Messages.ImportSuppressions
	}
	for batch := range entries.batches {
		if err := a.storeSuppressions(req, batch, write); err != nil {
			return err
		}
	}

	if skipped > 0 {
		req.setHeader("Forebay-Skipped-Rows", strconv.Itoa(skipped))
	}
	req.writeResponse(http.StatusNoContent, nil)
	return nil
}

// parseSuppressionDefaults returns the reason and the scope of the rows that have none.
func parseSuppressionDefaults(rawQuery string) (suppressionFields, *problem.Problem) {
	values, p := parseParameters(rawQuery)
	defaults := suppressionFields{reason: values.Get("reason"), scope: values.Get("scope")}
	if values.Has("reason") && !isSuppressionReason(defaults.reason) {
		reasons := strings.Join(message.SuppressionReasons, ", ")
		p = InvalidParameter("reason", "must be one of "+reasons)
	}
	if values.Has("scope") && !isSuppressionScope(defaults.scope) {
		p = InvalidParameter("scope", "must be all, bulk_email or sms")
	}
	return defaults, p
}

func isSuppressionReason(text string) bool {
	return slices.Contains(message.SuppressionReasons, text)
}

func isSuppressionScope(text string) bool {
	return new(message.SuppressionScope).UnmarshalText([]byte(text)) == nil
}

// readSuppressionFile passes the entries in the request's body to add, as they arrive.
func (a *API) readSuppressionFile(
	req *apiRequest, defaults suppressionFields, add func(*message.Suppression) error,
) (skipped int, _ error) {
	limit := req.route.maxBodyBytes
	if req.r.ContentLength > limit {
		return 0, body.TooLargeProblem(limit)
	}

	reservation := body.Reservation{Bytes: importReaderBytes, Owner: req.principal.Account}
	if !req.bodyBudget.Reserve(req.r.Context(), reservation) {
		return 0, body.OverloadedProblem()
	}
	defer req.bodyBudget.Release(reservation)

	upload := &uploadReader{ReadCloser: req.r.Body, controller: http.NewResponseController(req.w)}
	source := http.MaxBytesReader(nil, upload, limit)
	file := suppressionFile{api: a, req: req, defaults: defaults}
	err := file.read(source, add)

	// Many clients read no response before they have sent the whole file.
	_, readErr := io.Copy(io.Discard, source) // also repeats an earlier error
	req.bodyConsumed = true
	if _, isTooLarge := errors.AsType[*http.MaxBytesError](readErr); isTooLarge {
		return 0, body.TooLargeProblem(limit)
	} else if readErr != nil {
		return 0, body.ReadErrorProblem(readErr)
	}
	wire.ClearReadDeadline(req.r.Context())
	return file.skipped, err
}

// uploadReader gives a client batchIOTimeout for each MiB of its body. The time limit for a whole
// request is meant for a message.
type uploadReader struct {
	io.ReadCloser
	controller *http.ResponseController
	bytesLeft  int // until the next deadline
}

func (u *uploadReader) Read(p []byte) (int, error) {
	if u.bytesLeft <= 0 {
		u.bytesLeft = 1 << 20
		// This fails only on the fast path, where the whole body has arrived.
		_ = u.controller.SetReadDeadline(time.Now().Add(batchIOTimeout))
	}
	n, err := u.ReadCloser.Read(p)
	u.bytesLeft -= n
	return n, err
}

// importedEntries holds valid entries as lines of text, because message.Suppression would take ten
// times the memory. A line has an entry's values, of which those of common are left empty. None can
// contain a comma.
type importedEntries struct {
	budget *body.Budget
	text   *body.Buffer
	common message.Suppression
	count  int
}

func (l *importedEntries) add(e *message.Suppression) error {
	values := [...]string{e.Address, "", "", "", e.Provider}
	if e.Reason != l.common.Reason {
		values[1] = e.Reason
	}
	if !e.CreatedAt.Equal(l.common.CreatedAt) {
		values[2] = strconv.FormatInt(e.CreatedAt.UnixMicro(), 10)
	}
	if e.Scope != l.common.Scope {
		values[3] = e.Scope.String()
	}
	line := strings.TrimRight(strings.Join(values[:], ","), ",") + "\n"

	if len(l.text.Bytes)+len(line) > maxImportedEntryBytes {
		return problem.New(problem.TooLarge, fmt.Sprintf("Nothing was changed. The first %d "+
			"entries are as much as one import takes. Split the file.", l.count))
	}
	if !l.budget.Append(l.text, line, maxImportedEntryBytes) {
		return body.OverloadedProblem()
	}
	l.count++
	return nil
}

// batches yields the entries, suppressionBatchSize at a time.
func (l *importedEntries) batches(yield func([]message.Suppression) bool) {
	var batch []message.Suppression
	for line := range bytes.Lines(l.text.Bytes) {
		var values [5]string
		copy(values[:], strings.Split(string(line[:len(line)-1]), ","))

		e := l.common
		e.Address, e.Reason, e.Provider = values[0], cmp.Or(values[1], e.Reason), values[4]
		if micros, err := strconv.ParseInt(values[2], 10, 64); err == nil {
			e.CreatedAt = time.UnixMicro(micros).UTC()
		}
		_ = e.Scope.UnmarshalText([]byte(cmp.Or(values[3], e.Scope.String()))) // add has written it

		if batch = append(batch, e); len(batch) == suppressionBatchSize {
			if !yield(batch) {
				return
			}
			batch = nil
		}
	}
	if len(batch) > 0 {
		yield(batch)
	}
}
