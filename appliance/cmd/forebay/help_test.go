package main

import (
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"forebay/appliance"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// TestHelp: every command and every flag is explained, every command has an example, and each of those is a valid command line.
func TestHelp(t *testing.T) {
	used := map[string]bool{}
	var visit func(cmd *cobra.Command)
	visit = func(cmd *cobra.Command) {
		if cmd.Name() == "completion" {
			return
		}
		unexplained := func(f *pflag.Flag) {
			if f.Usage == "" {
				t.Errorf("%s does not explain --%s", cmd.CommandPath(), f.Name)
			}
		}
		cmd.Flags().VisitAll(unexplained)
		cmd.PersistentFlags().VisitAll(unexplained)
		if cmd.Short == "" {
			t.Errorf("%s is not explained", cmd.CommandPath())
		}
		used[cmd.CommandPath()] = cmd.Example != ""
		if cmd.Example == "" && !cmd.HasSubCommands() {
			t.Errorf("%s has no example", cmd.CommandPath())
		}
		for line := range strings.Lines(cmd.Example) {
			line, _, _ = strings.Cut(strings.TrimSpace(line), "  ")
			if strings.HasPrefix(line, "forebay ") {
				checkLine(t, line)
			}
		}
		for _, c := range cmd.Commands() {
			visit(c)
		}
	}
	visit(rootCommand(&app{}))
	for _, m := range regexp.MustCompile(`(?m)^== (.*)$`).FindAllStringSubmatch(helpText, -1) {
		if _, there := used[m[1]]; !there {
			t.Errorf("there is a text for %s, and no such command", m[1])
		}
	}
	for _, r := range admin.Roles {
		if !strings.Contains(helpText, "  "+r.Name+": "+r.Permissions+"\n") {
			t.Errorf("`token create --help` does not say what %s may do: %s", r.Name, r.Permissions)
		}
	}
	set, _, err := rootCommand(&app{}).Find([]string{"plan", "set"})
	if err != nil {
		t.Fatal(err)
	}
	for f := range reflect.TypeFor[account.Plan]().Fields() {
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		if set.Flag(strings.ReplaceAll(name, "_", "-")) == nil && name != "name" && name != "version" {
			t.Errorf("`plan set` can't set %s", name)
		}
	}
}

// TestOneRowMakesACommand: it needs nothing but its operation.
func TestOneRowMakesACommand(t *testing.T) {
	f := newFakeAdmin(t, map[string]string{"POST /accounts/a%2Fb/greetings": `{"greeted":3}`})
	t.Chdir(f.dir)
	var out strings.Builder
	a := &app{stdout: &out}
	all := rootCommand(a)
	addOperationCommands(a, all, []admin.Operation{{
		Route: "POST /accounts/:account/greetings", Summary: "greet account :account",
		MinRole: admin.RoleOperator, Command: "greeting send ACCOUNT TEXT",
	}})
	all.SetArgs([]string{"greeting", "send", "a/b", "hello"})
	if err := all.ExecuteContext(t.Context()); err != nil || out.String() != "greeted  3\n" {
		t.Errorf("got %q, %v", out.String(), err)
	}
	if got, want := f.last(t), `POST /accounts/a%2Fb/greetings {"text":"hello"}`; got != want {
		t.Errorf("asked %s, want %s", got, want)
	}
	cmd, _, _ := all.Find([]string{"greeting", "send"})
	addHelp(cmd, map[string]string{})
	const want = "Greet account ACCOUNT.\n\nRequest: POST /admin/v1/accounts/ACCOUNT/greetings\n" +
		"With --server, it needs the role operator."
	if cmd.Long != want {
		t.Errorf("the help is %q, want %q", cmd.Long, want)
	}
}

// TestCommandsFitTheirOperations: each has the arguments that its row names, and options are for
// commands that are made from the table.
func TestCommandsFitTheirOperations(t *testing.T) {
	unused := commandOptions()
	for _, op := range appliance.Operations() {
		for _, line := range op.Commands() {
			name, args, _ := parseCommand(line)
			delete(unused, name)
			has := strings.Fields(findOrCreateCommand(rootCommand(&app{}), name).Use)[1:]
			if _, _, fills := substituteParams(op.Route, args); !fills || !slices.Equal(has, args) {
				t.Errorf("%s names `%s`, and the command takes %q", op.Route, line, has)
			}
		}
	}
	for name := range unused {
		t.Errorf("there are options for `%s`, and no operation names it", name)
	}
}

// checkLine reads a line as the program does, up to where it would run.
func checkLine(t *testing.T, line string) {
	t.Helper()
	line, _, _ = strings.Cut(line, " && ")
	line, _, _ = strings.Cut(line, " > ")
	line, _, _ = strings.Cut(line, " < ")
	var words []string
	for i, part := range strings.FieldsFunc(line, func(r rune) bool { return r == '\'' || r == '"' }) {
		if i%2 == 1 { // in quotes
			words = append(words, part)
		} else {
			words = append(words, strings.Fields(part)...)
		}
	}
	cmd, rest, err := rootCommand(&app{}).Find(words[1:])
	if err == nil {
		err = cmd.ParseFlags(rest)
	}
	if err == nil {
		err = cmd.ValidateArgs(cmd.Flags().Args())
	}
	if err == nil {
		err = cmd.ValidateRequiredFlags()
	}
	if err != nil || cmd.HasSubCommands() {
		t.Errorf("`%s` is no valid command line: %v", line, err)
	}
}
