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
	"strings"
	"text/tabwriter"
	"time"
	"unicode"

	"github.com/dustin/go-humanize"
	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v4"
	"golang.org/x/sys/unix"
)

// view prints an answer for people. Most views are made from the answer's JSON, so that people,
// --output json and the manual use the same words: see columns and facts.
type view func(w io.Writer, answer any)

// print writes an answer as JSON or with its view, as --output says. In JSON, a list is the member
// "data" of an object.
func (a *app) print(answer any, text view) error {
	if a.output == "json" {
		if _, raw := answer.(jsontext.Value); !raw && reflect.ValueOf(answer).Kind() == reflect.Slice {
			answer = struct {
				Data any `json:"data"`
			}{answer}
		}
		return a.printJSON(answer, jsontext.WithIndent("  "))
	}
	t := tabwriter.NewWriter(a.stdout, 0, 0, 2, ' ', 0)
	text(t, answer)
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

// line prints a single member of the answer, for scripts that take it from there.
func line(name string) view {
	return func(w io.Writer, answer any) { row(w, members(treeOf(answer))[name].Value) }
}

func as[T any](answer any) (v T) {
	text, _ := json.Marshal(answer)
	_ = json.Unmarshal(text, &v)
	return v
}

// treeOf returns an answer as --output json prints it. JSON is also YAML, whose nodes keep the
// order of members. The answer came as JSON, so this can't fail.
func treeOf(answer any) *yaml.Node {
	text, _ := json.Marshal(answer, json.Deterministic(true))
	var document yaml.Node
	_ = yaml.Load([]byte(visible(string(text))), &document)
	return document.Content[0]
}

func members(n *yaml.Node) map[string]*yaml.Node {
	all := map[string]*yaml.Node{}
	for i := 1; n.Kind == yaml.MappingNode && i < len(n.Content); i += 2 {
		all[n.Content[i-1].Value] = n.Content[i]
	}
	return all
}

// columns makes a table of a list, or of a single thing, with these members as columns.
func columns(names ...string) view {
	return func(w io.Writer, answer any) {
		tree := treeOf(answer)
		list := []*yaml.Node{tree}
		page := members(tree)
		if data := page["data"]; data != nil {
			tree = data
		}
		if tree.Kind == yaml.SequenceNode {
			list = tree.Content
		}
		table(w, list, names)
		if cursor := page["next_cursor"]; cursor != nil {
			row(w, "")
			row(w, "There are more: add --cursor "+cell(cursor))
		}
		if silent := page["unreachable_nodes"]; silent != nil {
			row(w, "")
			row(w, "This is not complete, as some nodes do not answer: "+cell(silent))
		}
	}
}

func table(w io.Writer, list []*yaml.Node, names []string) {
	cells := make([]any, len(names))
	for i, name := range names {
		cells[i] = strings.ToUpper(words(name))
	}
	row(w, cells...)
	for _, item := range list {
		values := members(item)
		for i, name := range names {
			cells[i] = cell(values[name])
		}
		row(w, cells...)
	}
}

// facts prints one thing: a line for each member, and a table for each list of things in it.
func facts(w io.Writer, answer any) {
	tree := treeOf(answer).Content
	var lists []int
	for i := 1; i < len(tree); i += 2 {
		name, value := tree[i-1].Value, tree[i]
		switch {
		case value.Kind == yaml.SequenceNode && len(value.Content) > 0 && value.Content[0].Kind == yaml.MappingNode:
			lists = append(lists, i)
		case value.Kind == yaml.MappingNode:
			for n := 1; n < len(value.Content); n += 2 {
				fact(w, words(name+" "+value.Content[n-1].Value), value.Content[n])
			}
		default:
			fact(w, words(name), value)
		}
	}
	for _, i := range lists {
		var names []string
		for _, item := range tree[i].Content { // some may have members that others lack
			for n := 0; n < len(item.Content); n += 2 {
				if name := item.Content[n].Value; name != "response" && !slices.Contains(names, name) {
					names = append(names, name)
				}
			}
		}
		row(w, "")
		row(w, words(tree[i-1].Value)+":")
		table(w, tree[i].Content, names)
		answers(w, tree[i].Content)
	}
}

// answers prints what services answered to the attempts in a list. These texts may have many lines.
func answers(w io.Writer, attempts []*yaml.Node) {
	for _, attempt := range attempts {
		a := members(attempt)
		if a["response"] == nil {
			continue
		}
		row(w, "")
		row(w, "answer to attempt "+cell(a["n"])+":")
		for line := range strings.Lines(a["response"].Value) {
			row(w, "  "+strings.TrimRight(line, "\n"))
		}
	}
}

func fact(w io.Writer, name string, value *yaml.Node) {
	text := cell(value)
	if at, err := time.Parse(time.RFC3339Nano, value.Value); err == nil {
		text += " (" + humanize.Time(at) + ")"
	}
	if text != "-" {
		row(w, name, text)
	}
}

func words(name string) string { return strings.ReplaceAll(name, "_", " ") }

// cell returns a value as text for a table. A thing in a list is represented by its first member.
func cell(n *yaml.Node) string {
	if n == nil || n.Tag == "!!null" {
		return "-"
	}
	var parts []string
	switch n.Kind {
	case yaml.SequenceNode:
		for _, item := range n.Content {
			if item.Kind == yaml.MappingNode && len(item.Content) > 0 {
				item = item.Content[1]
			}
			parts = append(parts, cell(item))
		}
		return cmp.Or(strings.Join(parts, ", "), "-")
	case yaml.MappingNode:
		for i := 1; i < len(n.Content); i += 2 {
			parts = append(parts, cell(n.Content[i]))
		}
		return cmp.Or(strings.Join(parts, " "), "-")
	}
	if at, err := time.Parse(time.RFC3339Nano, n.Value); err == nil {
		return local(at)
	}
	if n.Tag == "!!bool" {
		return map[string]string{"true": "yes", "false": "no"}[n.Value]
	}
	return cmp.Or(n.Value, "-")
}

// row writes cells for a tabwriter. Values may come from clients, so characters that could break
// the table or control the terminal are replaced.
func row(w io.Writer, cells ...any) {
	texts := make([]string, len(cells))
	for i, c := range cells {
		texts[i] = visible(fmt.Sprint(c))
	}
	fmt.Fprintln(w, strings.TrimRight(strings.Join(texts, "\t"), "\t"))
}

// visible replaces control characters and others that cannot be seen, except for the joiner within
// emoji.
func visible(s string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsGraphic(r) || r == '\u200d' {
			return r
		}
		return '�'
	}, s)
}

func local(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return t.Local().Format("2006-01-02 15:04:05")
}

func isTerminal(stream any) bool { return terminalOf(stream) != nil }

// terminalOf returns the size of the terminal behind a standard stream, or nil if there is none.
// (/dev/null is a character device, too, but no terminal.)
func terminalOf(stream any) *unix.Winsize {
	if f, ok := stream.(*os.File); ok {
		if size, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ); err == nil {
			return size
		}
	}
	return nil
}

// helpText has what --help and the manual pages say of a command beyond its operation, below the
// command's path: a line for lists of commands, unless the operation's words will do; what its
// flags mean; and, where they are needed, more lines and indented examples. A flag that is not
// explained there is explained further up, for several commands. Each example works as it stands
// if the account, node or message in it exists.
//
//go:embed help.txt
var helpText string

// addHelp gives a command and those below it their texts, around what they have from their
// operations. flags are the explanations from further up.
func addHelp(cmd *cobra.Command, flags map[string]string) {
	if cmd.Name() == "completion" {
		return // it is cobra's own
	}
	_, text, _ := strings.Cut(helpText, "== "+cmd.CommandPath()+"\n")
	text, _, _ = strings.Cut(text, "\n== ")
	text, example, _ := strings.Cut(text, "\t")
	head, long, _ := strings.Cut("\n"+text, "\n\n")
	head = strings.TrimSpace(head)
	if head != "" && !strings.HasPrefix(head, "--") {
		cmd.Short, head, _ = strings.Cut(head, "\n")
	}
	requests := cmd.Long
	cmd.Long = strings.TrimSpace(cmd.Short+".\n\n"+strings.TrimSpace(long)) + requests
	flags = maps.Clone(flags)
	for line := range strings.Lines(head) {
		name, usage, _ := strings.Cut(strings.TrimSpace(line), " ")
		flags[name] = usage
	}
	explain := func(f *pflag.Flag) { f.Usage = flags["--"+f.Name] }
	cmd.Flags().VisitAll(explain)
	cmd.PersistentFlags().VisitAll(explain)
	if example == "" && !cmd.HasSubCommands() && cmd.Use == cmd.Name() {
		example = cmd.CommandPath()
	}
	if example != "" {
		cmd.Example = "  " + strings.ReplaceAll(strings.TrimSpace(example), "\n\t", "\n  ")
	}
	for _, c := range cmd.Commands() {
		addHelp(c, flags)
	}
}
