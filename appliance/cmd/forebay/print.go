package main

import (
	"cmp"
	_ "embed"
	"fmt"
	"io"
	"maps"
	"os"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"
	"unicode"

	"github.com/dustin/go-humanize"
	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"
)

// textPrinter prints a result as human-readable text. Most views are derived from the result's JSON
// form, so that the text output, --output json and the manual all use the same field names. See
// tablePrinter and printFields.
type textPrinter func(w io.Writer, result any)

// print writes result as JSON or with textView, depending on --output. In JSON, a slice is wrapped
// in an object under the key "data".
func (a *app) print(result any, textView textPrinter) error {
	if a.outputFormat == "json" {
		if _, isRawJSON := result.(jsontext.Value); !isRawJSON && reflect.ValueOf(result).Kind() == reflect.Slice {
			result = struct {
				Data any `json:"data"`
			}{result}
		}
		return a.printJSON(result, jsontext.WithIndent("  "))
	}
	t := tabwriter.NewWriter(a.stdout, 0, 0, 2, ' ', 0)
	textView(t, result)
	if err := t.Flush(); err != nil {
		return fmt.Errorf("write output: %w", err)
	}
	return nil
}

func (a *app) printJSON(v any, options ...json.Options) error {
	out, err := json.Marshal(v, append(options, json.Deterministic(true))...)
	if err != nil {
		return fmt.Errorf("encode output: %w", err)
	}
	if _, err := a.stdout.Write(append(out, '\n')); err != nil {
		return fmt.Errorf("write output: %w", err)
	}
	return nil
}

// singleFieldPrinter returns a printer that outputs only the value of the named field, so that
// scripts can capture the value.
func singleFieldPrinter(name string) textPrinter {
	return func(w io.Writer, result any) { printRow(w, fieldsByName(toJSONNode(result))[name].text) }
}

func convertViaJSON[T any](result any) (v T) {
	text, _ := json.Marshal(result)
	_ = json.Unmarshal(text, &v)
	return v
}

// jsonNode is a decoded JSON value. Unlike a map, it keeps the members of an object in order.
type jsonNode struct {
	kind     jsontext.Kind
	name     string      // the member name, if the value is a member of an object
	text     string      // a scalar's text; strings are unquoted
	children []*jsonNode // an object's members or an array's elements
}

// toJSONNode converts an API response to the JSON tree that --output json would print, with
// invisible characters replaced. Errors are ignored: the response arrived as JSON, so encoding and
// decoding it again cannot fail.
func toJSONNode(result any) *jsonNode {
	text, _ := json.Marshal(result, json.Deterministic(true))
	return decodeNode(jsontext.NewDecoder(strings.NewReader(sanitizeText(string(text))),
		// Allow duplicate names, because two member names of a JSON object may become equal when
		// sanitizeText replaces invisible characters.
		jsontext.AllowDuplicateNames(true)))
}

// decodeNode reads the next value from a decoder of valid JSON.
func decodeNode(dec *jsontext.Decoder) *jsonNode {
	token, _ := dec.ReadToken()
	n := &jsonNode{kind: token.Kind()}
	switch n.kind {
	case jsontext.KindBeginObject:
		for dec.PeekKind() == jsontext.KindString {
			name := decodeNode(dec).text
			member := decodeNode(dec)
			member.name = name
			n.children = append(n.children, member)
		}
	case jsontext.KindBeginArray:
		for dec.PeekKind() != jsontext.KindEndArray && dec.PeekKind() != jsontext.KindInvalid {
			n.children = append(n.children, decodeNode(dec))
		}
	default:
		n.text = token.String()
		return n
	}
	_, _ = dec.ReadToken() // the closing bracket
	return n
}

func (n *jsonNode) isObject() bool { return n.kind == jsontext.KindBeginObject }
func (n *jsonNode) isArray() bool  { return n.kind == jsontext.KindBeginArray }

func fieldsByName(n *jsonNode) map[string]*jsonNode {
	fields := map[string]*jsonNode{}
	if n != nil && n.isObject() {
		for _, member := range n.children {
			fields[member.name] = member
		}
	}
	return fields
}

// tablePrinter returns a view that prints a list, a page of results or a single object as a table,
// with the named fields as columns.
func tablePrinter(names ...string) textPrinter {
	return func(w io.Writer, result any) { printTableOf(w, toJSONNode(result), names...) }
}

func printTableOf(w io.Writer, tree *jsonNode, names ...string) {
	list := []*jsonNode{tree}
	page := fieldsByName(tree)
	if data := page["data"]; data != nil {
		tree = data
	}
	if tree.isArray() {
		list = tree.children
	}
	printTable(w, list, names)
	if cursor := page["next_cursor"]; cursor != nil {
		printRow(w, "")
		printRow(w, "For more results, add --cursor "+formatCell(cursor))
	}
	if unreachableNodes := page["unreachable_nodes"]; unreachableNodes != nil {
		printRow(w, "")
		printRow(w, "The results are incomplete because some nodes are unreachable: "+
			formatCell(unreachableNodes))
	}
}

func printTable(w io.Writer, list []*jsonNode, names []string) {
	cells := make([]any, len(names))
	for i, name := range names {
		cells[i] = strings.ToUpper(fieldLabel(name))
	}
	printRow(w, cells...)
	for _, item := range list {
		values := fieldsByName(item)
		for i, name := range names {
			cells[i] = formatCell(values[name])
		}
		printRow(w, cells...)
	}
}

// printFields prints one object: a line for each field, followed by a table for each field that is
// a list of objects.
func printFields(w io.Writer, result any) { printObject(w, toJSONNode(result)) }

func printProviderList(w io.Writer, result any) {
	list := toJSONNode(result)
	for _, provider := range cmp.Or(fieldsByName(list)["data"], &jsonNode{}).children {
		markPartialCounts(provider)
	}
	printTableOf(w, list, "name", "channel", "from", "fallback", "breaker", "queued", "sent", "failed",
		"stop_reason")
}

// markPartialCounts replaces a provider's field counts_partial with a mark on its counts.
func markPartialCounts(provider *jsonNode) {
	fields := fieldsByName(provider)
	if fields["counts_partial"] == nil {
		return
	}

	for _, name := range []string{"sent", "failed"} {
		fields[name].text = "at least " + fields[name].text
	}
	provider.children = slices.DeleteFunc(provider.children,
		func(field *jsonNode) bool { return field == fields["counts_partial"] })
}

// printProviderFields is printFields with a readable send rate.
func printProviderFields(w io.Writer, result any) {
	provider := toJSONNode(result)
	markPartialCounts(provider)
	if rate := fieldsByName(provider)["rate"]; rate != nil {
		perSecond, _ := strconv.ParseFloat(rate.text, 64)
		rate.text = fmt.Sprintf("%.1f/s", perSecond)
	}
	printObject(w, provider)
}

func printObject(w io.Writer, object *jsonNode) {
	var tableFields []*jsonNode
	for _, member := range object.children {
		switch {
		case member.isArray() && len(member.children) > 0 && member.children[0].isObject():
			tableFields = append(tableFields, member)
		case member.isObject():
			for _, nested := range member.children {
				printField(w, fieldLabel(member.name+" "+nested.name), nested)
			}
		default:
			printField(w, fieldLabel(member.name), member)
		}
	}
	for _, list := range tableFields {
		var names []string
		// Build the table's columns from the fields of all items, because not every item has the
		// same fields.
		for _, item := range list.children {
			for _, member := range item.children {
				if member.name != "response" && !slices.Contains(names, member.name) {
					names = append(names, member.name)
				}
			}
		}
		printRow(w, "")
		printRow(w, fieldLabel(list.name)+":")
		printTable(w, list.children, names)
		printAttemptResponses(w, list.children)
	}
}

// printAttemptResponses prints the provider's response to each delivery attempt. Responses can span
// many lines, so they do not fit in the table.
func printAttemptResponses(w io.Writer, attempts []*jsonNode) {
	for _, attempt := range attempts {
		a := fieldsByName(attempt)
		if a["response"] == nil {
			continue
		}
		printRow(w, "")
		printRow(w, "response to attempt "+formatCell(a["n"])+":")
		for line := range strings.Lines(a["response"].text) {
			printRow(w, "  "+strings.TrimRight(line, "\n"))
		}
	}
}

func printField(w io.Writer, name string, value *jsonNode) {
	text := formatCell(value)
	if t, err := time.Parse(time.RFC3339Nano, value.text); err == nil {
		text += " (" + humanize.Time(t) + ")"
	}
	if text != "-" {
		printRow(w, name, text)
	}
}

func fieldLabel(name string) string { return strings.ReplaceAll(name, "_", " ") }

// formatCell formats a JSON value for a table cell. For an object inside an array, only the
// object's first field is shown.
func formatCell(n *jsonNode) string {
	if n == nil {
		return "-"
	}

	var parts []string
	switch n.kind {
	case jsontext.KindNull:
		return "-"
	case jsontext.KindTrue:
		return "yes"
	case jsontext.KindFalse:
		return "no"
	case jsontext.KindBeginArray:
		for _, item := range n.children {
			if item.isObject() && len(item.children) > 0 {
				item = item.children[0]
			}
			parts = append(parts, formatCell(item))
		}
		return cmp.Or(strings.Join(parts, ", "), "-")
	case jsontext.KindBeginObject:
		for _, member := range n.children {
			text := formatCell(member)
			if n.name == "overrides" { // the members vary, so the values alone would be ambiguous
				text = member.name + "=" + text
			}
			parts = append(parts, text)
		}
		return cmp.Or(strings.Join(parts, " "), "-")
	}

	if t, err := time.Parse(time.RFC3339Nano, n.text); err == nil {
		return formatLocalTime(t)
	}
	return cmp.Or(n.text, "-")
}

// printRow writes one row of cells to a tabwriter. Values may come from untrusted clients, so
// characters that could break the table or control the terminal are replaced.
func printRow(w io.Writer, cells ...any) {
	texts := make([]string, len(cells))
	for i, c := range cells {
		texts[i] = sanitizeText(fmt.Sprint(c))
	}
	fmt.Fprintln(w, strings.TrimRight(strings.Join(texts, "\t"), "\t"))
}

// isVisible reports whether a terminal may get r. That includes the characters without a glyph that
// scripts and emoji need. It excludes the embeddings, overrides and isolates of the writing
// direction, because one that is left open reorders the rest of the line.
func isVisible(r rune) bool {
	const (
		zeroWidthSpace    = '\u200b' // separates words in Thai and Khmer
		directionMarks    = "\u061c\u200e\u200f"
		firstTag, lastTag = '\U000e0020', '\U000e007f' // spell the region of a flag
	)
	return unicode.IsGraphic(r) || unicode.Is(unicode.Join_Control, r) || r == zeroWidthSpace ||
		strings.ContainsRune(directionMarks, r) || (r >= firstTag && r <= lastTag)
}

// sanitizeText replaces control characters and other invisible characters with U+FFFD.
func sanitizeText(s string) string {
	return strings.Map(func(r rune) rune {
		if isVisible(r) {
			return r
		}
		return '�'
	}, s)
}

func formatLocalTime(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return t.Local().Format("2006-01-02 15:04:05")
}

func isTerminal(stream any) bool { return terminalSize(stream) != nil }

// terminalSize returns the size of the terminal attached to stream, or nil if stream is not a
// terminal. Testing for a character device would not work, because /dev/null is one too.
func terminalSize(stream any) *unix.Winsize {
	if f, ok := stream.(*os.File); ok {
		if size, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ); err == nil {
			return size
		}
	}
	return nil
}

// helpText is the source of --help and the man pages. It has one section per command, in
// alphabetical order. A section starts with "== COMMAND PATH" and has these parts, all optional:
//
//   - a one-line summary, which defaults to the summary of the command's admin operation
//   - a "--flag description" line per flag, which subcommands inherit
//   - after a blank line, a longer description
//   - examples, indented with a tab
//
// Every example must work as written, provided that the account, node or message in it exists.
//
//go:embed help.txt
var helpText string

// addHelp fills in the help for cmd and its subcommands from helpText. cmd.Long may already hold
// text that was generated from the command's admin operations. That text is kept at the end of the
// help. flagUsage holds the flag descriptions inherited from parent commands.
func addHelp(cmd *cobra.Command, flagUsage map[string]string) {
	if cmd.Name() == "completion" {
		return // cobra provides this command's help
	}

	_, text, _ := strings.Cut(helpText, "== "+cmd.CommandPath()+"\n")
	text, _, _ = strings.Cut(text, "\n== ")
	text, example, _ := strings.Cut(text, "\t")
	header, longHelp, _ := strings.Cut("\n"+text, "\n\n")
	header = strings.TrimSpace(header)
	if header != "" && !strings.HasPrefix(header, "--") {
		cmd.Short, header, _ = strings.Cut(header, "\n")
	}

	requestHelpText := cmd.Long
	cmd.Long = strings.TrimSpace(cmd.Short+".\n\n"+strings.TrimSpace(longHelp)) + requestHelpText

	flagUsage = maps.Clone(flagUsage)
	for line := range strings.Lines(header) {
		name, usage, _ := strings.Cut(strings.TrimSpace(line), " ")
		flagUsage[name] = usage
	}
	setUsage := func(f *pflag.Flag) { f.Usage = flagUsage["--"+f.Name] }
	cmd.Flags().VisitAll(setUsage)
	cmd.PersistentFlags().VisitAll(setUsage)

	if example == "" && !cmd.HasSubCommands() && cmd.Use == cmd.Name() {
		example = cmd.CommandPath()
	}
	if example != "" {
		cmd.Example = "  " + strings.ReplaceAll(strings.TrimSpace(example), "\n\t", "\n  ")
	}

	for _, c := range cmd.Commands() {
		addHelp(c, flagUsage)
	}
}

func fixedTextPrinter(text string) textPrinter {
	return func(w io.Writer, _ any) { _, _ = io.WriteString(w, text) }
}
