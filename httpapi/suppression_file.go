package httpapi

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/nyaruka/phonenumbers"
	xunicode "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// maxCSVRecordBytes is how much text is read for one row, and for finding the header. Package csv
// has no limit of its own.
const maxCSVRecordBytes = 8 << 10

// suppressionFile reads a list as people save it: Forebay's own export, or another provider's.
type suppressionFile struct {
	api      *API
	req      *apiRequest
	defaults suppressionFields // the reason and the scope of rows without their own

	layout  fileLayout
	skipped int // the rows of another provider's file that name nobody
}

// fileLayout says where a file has its entries.
type fileLayout struct {
	separator rune
	header    []string // as the file spells it; nil if there is none
	offset    int      // of the first row after the header
	// The indexes of the columns, or -1. Without a header, they have the order of an export.
	address, reason, createdAt, scope, provider int
	// isForeign marks another provider's file, whose reasons and scopes may be its own, and whose
	// addresses may have been mistyped. A typo in Forebay's format must stay an error: without its
	// reason or its scope, an entry would block more messages than was meant.
	isForeign bool
}

// read passes the file's entries to add. An error that is no problem.Problem is that of source.
func (f *suppressionFile) read(source io.Reader, add func(*message.Suppression) error) error {
	decoded := transform.NewReader(source, xunicode.BOMOverride(transform.Nop))
	text := bufio.NewReaderSize(decoded, maxCSVRecordBytes)
	start, _ := text.Peek(maxCSVRecordBytes) // an error of source repeats below
	if err := f.findLayout(start); err != nil {
		return err
	}
	rowsAbove := bytes.Count(start[:f.layout.offset], []byte("\n"))
	_, _ = text.Discard(f.layout.offset)

	limited := &io.LimitedReader{R: text}
	reader := newCSVReader(limited, f.layout.separator)
	hasEntries := false
	for row := rowsAbove; ; {
		limited.N = maxCSVRecordBytes
		cells, err := reader.Read()
		parseErr, isMalformed := errors.AsType[*csv.ParseError](err)
		switch {
		case limited.N == 0:
			return refuseFile(problem.Malformed,
				"The row after row %d is too long, or has an unclosed quote.", row)
		case isMalformed:
			return refuseFile(problem.Malformed, "Row %d is not valid CSV (RFC 4180): %v.",
				rowsAbove+parseErr.StartLine, parseErr.Err)
		case errors.Is(err, io.EOF) && f.skipped > 0 && !hasEntries:
			return refuseFile(problem.Invalid, "No row has a valid address in %s.",
				f.layout.describe(f.layout.address))
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		}

		// As in a spreadsheet, a cell's own line breaks start no row.
		line, _ := reader.FieldPos(0)
		row = rowsAbove + line
		for _, cell := range cells {
			rowsAbove -= strings.Count(cell, "\n")
		}

		entry, err := f.parseRow(row, cells)
		if entry != nil {
			hasEntries, err = true, add(entry)
		}
		if err != nil {
			return err
		}
	}
}

func refuseFile(code problem.Code, format string, args ...any) error {
	return problem.New(code, "Nothing was changed. "+fmt.Sprintf(format, args...))
}

func newCSVReader(r io.Reader, separator rune) *csv.Reader {
	reader := csv.NewReader(r)
	reader.Comma, reader.FieldsPerRecord, reader.ReuseRecord = separator, -1, true
	reader.TrimLeadingSpace = separator != '\t' // it would take empty cells for space
	return reader
}

// trimCells trims each cell in place, and reports whether all are empty.
func trimCells(cells []string) (isEmpty bool) {
	isEmpty = true
	for i, cell := range cells {
		cells[i] = message.TrimAddress(cell)
		isEmpty = isEmpty && cells[i] == ""
	}
	return isEmpty
}

// findLayout takes the separator that makes the most columns of the first row that matters.
func (f *suppressionFile) findLayout(start []byte) error {
	f.layout = fileLayout{separator: ',', reason: 1, createdAt: 2, scope: 3, provider: 4}
	var first firstRow
	for _, separator := range ",;\t" {
		row := f.findFirstRow(start, separator)
		isEarlier := row.end > 0 && (first.end == 0 || row.end < first.end)
		if isEarlier || (row.end == first.end && len(row.cells) > len(first.cells)) {
			first, f.layout.separator = row, separator
		}
	}
	if first.isHeader {
		f.layout.header, f.layout.offset = first.cells, first.end
	}

	switch text := bytes.TrimSpace(start); {
	case bytes.HasPrefix(text, []byte("PK\x03\x04")), bytes.HasPrefix(text, []byte("\xd0\xcf\x11")):
		return refuseFile(problem.Invalid,
			"The file is a workbook or a ZIP archive. Save or unpack it as CSV.")
	case bytes.ContainsRune(text[:min(len(text), 4)], 0):
		return refuseFile(problem.Invalid, "The file is not text. Save it as CSV in UTF-8.")
	case bytes.ContainsRune(text, '\r') && !bytes.ContainsRune(text, '\n'):
		return refuseFile(problem.Invalid, // package csv would see a header without rows
			"The lines end in CR alone. Save the file with LF or CRLF.")
	case f.layout.header != nil:
		return f.layout.findColumns()
	case len(first.cells) == 0 && bytes.IndexAny(text, "{[") == 0:
		return refuseFile(problem.Invalid, "The file is JSON. Convert it to CSV.")
	}
	return nil
}

// firstRow is a file's header, or else its first row with a recipient.
type firstRow struct {
	cells    []string // nil if the row neither is a header nor starts with a recipient
	end      int      // its offset; 0 if there is no such row
	isHeader bool
}

// findFirstRow passes over titles, but over no row that has a recipient.
func (f *suppressionFile) findFirstRow(start []byte, separator rune) firstRow {
	isRecipient := func(cell string) bool {
		return f.api.isRecipient(f.req.principal.Account, cleanRecipient(cell))
	}
	for reader := newCSVReader(bytes.NewReader(start), separator); ; {
		cells, err := reader.Read()
		if errors.Is(err, io.EOF) {
			return firstRow{}
		}

		switch end := int(reader.InputOffset()); {
		case trimCells(cells):
		case !isAddressColumn(cells[0]) && isRecipient(cells[0]):
			return firstRow{cells: cells, end: end}
		case slices.ContainsFunc(cells, isEmailOrPhone):
			return firstRow{end: end}
		case err == nil && slices.ContainsFunc(cells, isAddressColumn):
			return firstRow{cells: cells, end: end, isHeader: true}
		}
	}
}

func isEmailOrPhone(cell string) bool {
	return message.NormalizeAddress(cleanRecipient(cell)) != ""
}

// The names of the columns of addresses, as columnName returns them. A column that merely contains
// addresses could be that of the senders.
var (
	emailColumns     = []string{"email", "emailaddress"}
	recipientColumns = []string{"recipient", "to"}
	// Beside an email column, these are a contact's postal address and phone number.
	contactColumns = []string{"address", "phone", "phonenumber"}
)

const addressColumnRule = "exactly one column must be named address, email, email address, " +
	"recipient, to, phone or phone number"

// columnName returns a header's cell in lowercase, without spaces and punctuation.
func columnName(cell string) string {
	return strings.Map(func(r rune) rune {
		if !unicode.In(r, unicode.Letter, unicode.Number) {
			return -1
		}
		return unicode.ToLower(r)
	}, cell)
}

func isAddressColumn(cell string) bool {
	name := columnName(cell)
	return !strings.Contains(cell, "@") && (slices.Contains(emailColumns, name) ||
		slices.Contains(recipientColumns, name) || slices.Contains(contactColumns, name))
}

// findColumns sets the indexes of the columns from the header.
func (l *fileLayout) findColumns() error {
	find := func(names ...string) (columns []int) {
		for i, cell := range l.header {
			if slices.Contains(names, columnName(cell)) {
				columns = append(columns, i)
			}
		}
		return columns
	}

	addresses := find(emailColumns...)
	if len(addresses) == 0 {
		addresses = find(contactColumns...)
	}
	if addresses = append(addresses, find(recipientColumns...)...); len(addresses) > 1 {
		return refuseFile(problem.Invalid, "Both %s and %s may have the addresses, but %s.",
			l.describe(addresses[0]), l.describe(addresses[1]), addressColumnRule)
	}
	l.address = addresses[0]
	l.isForeign = columnName(l.header[l.address]) != "address" || len(find("reason", "scope")) == 0

	for i, column := range []*int{&l.reason, &l.createdAt, &l.scope, &l.provider} {
		found := find([]string{"reason", "createdat", "scope", "provider"}[i])
		if len(found) > 1 && !l.isForeign {
			return refuseFile(problem.Invalid, "The header repeats a name in %s.",
				l.describe(found[1]))
		}
		*column = append(found, -1)[0]
	}
	return nil
}

// describe names a column in an error.
func (l *fileLayout) describe(column int) string {
	if l.header == nil {
		return fmt.Sprintf("column %d", column+1)
	}
	return fmt.Sprintf("column %d (%.40s)", column+1, strings.ToValidUTF8(l.header[column], "?"))
}

// parseRow returns nil for a row that is empty or skipped.
func (f *suppressionFile) parseRow(row int, cells []string) (*message.Suppression, error) {
	if trimCells(cells) {
		return nil, nil
	}

	l := &f.layout
	extraCells := cells[min(len(cells), len(l.header)):]
	if l.header != nil && slices.ContainsFunc(extraCells, isEmailOrPhone) {
		return nil, refuseFile(problem.Invalid, "Row %d has an address after the header's last "+
			"column. Give each address a row, and quote a value that contains a separator.", row)
	}

	cell := func(column int) string {
		if column < 0 || column >= len(cells) {
			return ""
		}
		return cells[column]
	}
	fields := suppressionFields{address: cleanRecipient(cell(l.address)),
		reason: strings.ToLower(cell(l.reason)), createdAt: cell(l.createdAt),
		scope: strings.ToLower(cell(l.scope)), provider: strings.ToLower(cell(l.provider))}

	if l.isForeign {
		isShifted := len(cells) > len(l.header) // an unquoted separator may have moved the address
		if !isShifted && !f.mayNameSomebody(fields.address) {
			f.skipped++
			return nil, nil
		}
		fields = fields.withoutForeignValues()
	}

	fields.reason = cmp.Or(fields.reason, f.defaults.reason)
	fields.scope = cmp.Or(fields.scope, f.defaults.scope)
	entry, err := f.api.parseSuppression(f.req, fields)
	invalid, isInvalid := errors.AsType[*invalidFieldError](err)
	switch {
	case err == nil:
		return &entry, nil
	case !isInvalid:
		return nil, err
	}

	column := map[string]int{"reason": l.reason, "created_at": l.createdAt, "scope": l.scope}
	at, ok := column[invalid.field]
	if !ok || cell(at) == "" { // the address does not fit the default
		at = l.address
	}
	advice := ""
	if l.header == nil {
		advice = " If the file has a header, " + addressColumnRule + "."
	}
	return nil, refuseFile(problem.Invalid, "Row %d, %s, has %q: %s.%s",
		row, l.describe(at), fmt.Sprintf("%.60s", cell(at)), invalid, advice)
}

// withoutForeignValues keeps of another provider's row only what means the same in Forebay.
func (s suppressionFields) withoutForeignValues() suppressionFields {
	known := suppressionFields{address: s.address}
	if isSuppressionReason(s.reason) {
		known.reason = s.reason
	}
	if isSuppressionScope(s.scope) {
		known.scope = s.scope
	}
	return known
}

var (
	// formattedNumberPattern matches a number such as +1 (415) 555-2671, without an extension.
	formattedNumberPattern = regexp.MustCompile(`^\(?\+[\d()./\p{Pd}\p{Zs}\p{Cf}]+$`)
	// phoneLikePattern matches a text without an @ that has a phone number in any notation: seven
	// digits, or a spreadsheet's 4.9E+12.
	phoneLikePattern = regexp.MustCompile(`^[^@]*((\d[^@\d]*){7}|\d[Ee]\+\d)[^@]*$`)
)

// cleanRecipient removes what a spreadsheet or a person has put around or into an address.
func cleanRecipient(cell string) string {
	text := message.TrimAddress(message.StripDisplayName(unescapeCell(cell)))
	if message.CheckPhoneNumber(text) != "" && formattedNumberPattern.MatchString(text) {
		number, err := phonenumbers.Parse("+"+phonenumbers.NormalizeDigitsOnly(text), "")
		if err == nil && phonenumbers.IsPossibleNumber(number) {
			return phonenumbers.Format(number, phonenumbers.E164)
		}
	}
	return text
}

// mayNameSomebody is false for a foreign row's address that is missing or mistyped. It is true for
// a recipient in a notation or encoding that Forebay does not read, such as mailto:ann@example.org.
// That person would get messages if the row were skipped.
func (f *suppressionFile) mayNameSomebody(address string) bool {
	isDelimiter := func(r rune) bool { return strings.ContainsRune(",;:<>()\"\t\n", r) }
	return f.api.isRecipient(f.req.principal.Account, address) || !utf8.ValidString(address) ||
		phoneLikePattern.MatchString(address) ||
		slices.ContainsFunc(strings.FieldsFunc(address, isDelimiter), func(part string) bool {
			return strings.Contains(part, "@") && isEmailOrPhone(part)
		})
}
