package main

import (
	"context"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"forebay/appliance"
	"forebay/httpapi/admin"
)

// This file makes commands of the table of operations: see admin.Operation.Command.

// addOperations adds the commands that a table names. Each sends one request and prints the answer.
// One that is there already does more than that, and only has its request added to its help.
func addOperations(a *app, root *cobra.Command, table []admin.Operation) {
	all := options()
	made := map[string]*operation{}
	for _, op := range table {
		for _, line := range op.Commands() {
			name, args, flag := parseCommand(line)
			cmd := commandAt(root, name)
			if cmd.RunE == nil {
				made[name] = newOperation(cmd, args, all[name]...)
				cmd.RunE = a.withClient(made[name].send(a))
				cmd.Short = summary(op.Summary, args)
				cmd.Example = "  forebay " + line
			}
			if o := made[name]; o != nil {
				o.addRoute(op.Route, flag)
			}
			cmd.Long += "\n\n" + aboutRequest(op, args, flag)
		}
	}
}

// parseCommand takes "key list [ACCOUNT]" or "audit --write-off" apart.
func parseCommand(line string) (name string, args []string, flag string) {
	line, flag, _ = strings.Cut(line, " --")
	words := strings.Fields(line)
	first := slices.IndexFunc(words, func(word string) bool { return word == strings.ToUpper(word) })
	if first < 0 {
		return line, nil, flag
	}
	return strings.Join(words[:first], " "), words[first:], flag
}

// commandAt returns the command of a name such as "account secret show". It adds what is missing:
// menus, and a command that does nothing yet.
func commandAt(parent *cobra.Command, name string) *cobra.Command {
	word, rest, deeper := strings.Cut(name, " ")
	var cmd *cobra.Command
	i := slices.IndexFunc(parent.Commands(), func(c *cobra.Command) bool { return c.Name() == word })
	switch {
	case i >= 0:
		cmd = parent.Commands()[i]
	case deeper:
		cmd = menu(word)
		parent.AddCommand(cmd)
	default:
		cmd = command(word, nil)
		parent.AddCommand(cmd)
	}
	if deeper {
		return commandAt(cmd, rest)
	}
	return cmd
}

var parameter = regexp.MustCompile(`[:*]\w+`) // in a route, or in the words of an operation

// filled replaces the parameters in a text by values, in their order. It returns the values that
// are left. ok is false if there are too few.
func filled(text string, values []string) (_ string, left []string, ok bool) {
	if len(parameter.FindAllString(text, -1)) > len(values) {
		return "", nil, false
	}
	text = parameter.ReplaceAllStringFunc(text, func(string) string {
		value := values[0]
		values = values[1:]
		return value
	})
	return text, values, true
}

// named replaces the parameters in a text by the names of a command's arguments.
func named(text string, args []string) string {
	text, _, _ = filled(text, args)
	return strings.NewReplacer("[", "", "]", "").Replace(text)
}

func summary(words string, args []string) string {
	return strings.ToUpper(words[:1]) + named(words, args)[1:]
}

// aboutRequest says in the help what a command asks for, and who may.
func aboutRequest(op admin.Operation, args []string, flag string) string {
	method, path := op.MethodAndPath()
	head := "Request"
	if flag != "" {
		head += " with --" + flag
	}
	role := op.MinRole
	if op.AllowBilling {
		role += " or " + admin.RoleBilling
	}
	return fmt.Sprintf("%s: %s %s\nWith --server, it needs the role %s.",
		head, method, named(path, args), role)
}

// requestFor returns the request for the first route that has enough arguments for its path, and
// how many it has used.
func requestFor(routes, args []string) (request string, used int) {
	var escaped []string
	for _, arg := range args {
		escaped = append(escaped, url.PathEscape(arg))
	}
	for _, route := range routes {
		if request, left, ok := filled(route, escaped); ok {
			return request, len(args) - len(left)
		}
	}
	panic(fmt.Sprintf("none of the routes %q fits %d arguments", routes, len(args)))
}

// requestOf returns the request that the table has for a command, such as "message show".
func requestOf(command string, args ...string) string {
	var routes []string
	for _, op := range appliance.Operations() {
		for _, line := range op.Commands() {
			if name, _, flag := parseCommand(line); name == command && flag == "" {
				routes = append(routes, op.Route)
			}
		}
	}
	request, _ := requestFor(routes, args)
	return request
}

// operation is a command that sends one request.
type operation struct {
	*cobra.Command
	routes []string // those that it may ask for: see requestFor
	names  []string // of its arguments, under which those are sent that the path does not take
	// given is what arguments and flags say: members of the body or, without one, parameters.
	given    map[string]any
	required string                                           // the name of a flag
	check    func(given map[string]any, args []string) string // see usable
	view     view
	judge    func(answer any) error // decides by the answer whether the command has failed

	confirmation string // printed before the arguments if the response has no body
}

func newOperation(cmd *cobra.Command, args []string, options ...option) *operation {
	o := &operation{Command: cmd, given: map[string]any{}, view: facts, confirmation: "done"}
	for _, arg := range args {
		o.Use += " " + arg
		o.names = append(o.names, strings.ToLower(strings.Trim(arg, "[]")))
	}
	for _, set := range options {
		set(o)
	}
	return o
}

// addRoute adds a route. If it has a flag, that chooses it in place of all others.
func (o *operation) addRoute(route, flag string) {
	if flag == "" {
		o.routes = append(o.routes, route)
		return
	}
	o.Flags().BoolFunc(flag, "", func(text string) error {
		chosen, err := strconv.ParseBool(text)
		if chosen {
			o.routes = []string{route}
		}
		return err
	})
}

func (o *operation) send(a *app) func(context.Context, *admin.Client, []string) error {
	return func(ctx context.Context, c *admin.Client, args []string) error {
		request, body, err := o.fill(args)
		if err != nil {
			return err
		}
		answer, err := admin.Call[jsontext.Value](ctx, c, request, body)
		if err != nil {
			return err
		}
		if answer == nil { // deleted: ID
			answer, _ = json.Marshal(map[string]string{o.confirmation: strings.Join(args, " ")})
		}
		err = a.print(answer, o.view)
		if err == nil && o.judge != nil {
			err = o.judge(answer)
		}
		return err
	}
}

// fill returns the request for a command line, and its body if it has one.
func (o *operation) fill(args []string) (request string, body any, err error) {
	if o.check != nil {
		if wrong := o.check(o.given, args); wrong != "" {
			return "", nil, usagef("%s: %s", o.CommandPath(), wrong)
		}
	}
	request, inPath := requestFor(o.routes, args)
	for i, text := range args {
		value, err := argument(strings.Fields(o.Use)[i+1], text)
		if err != nil {
			return "", nil, err
		}
		if i >= inPath {
			o.given[o.names[i]] = value
		}
	}
	if o.required != "" && o.given[o.required] == nil {
		what, _ := pflag.UnquoteUsage(o.Flag(o.required))
		return "", nil, usagef("%s: which %s? Add --%s", o.CommandPath(), what, o.required)
	}
	method, _, _ := strings.Cut(request, " ")
	switch {
	case len(o.given) == 0 && method == "PATCH":
		return "", nil, usagef("%s: nothing to change; see `%[1]s --help`", o.CommandPath())
	case len(o.given) == 0:
		return request, nil, nil
	case method == "GET" || method == "DELETE":
		return request + "?" + o.parameters().Encode(), nil, nil
	}
	return request, o.given, nil
}

// argument reads an argument. Its name in the use line says what it must be.
func argument(name, text string) (any, error) {
	if text == "" {
		return nil, usagef("%s is empty", strings.Trim(name, "[]"))
	}
	switch name {
	case "NODE":
		return parseNode(text)
	case "A", "B":
		return parseVersion(text)
	}
	return text, nil
}

func parseVersion(text string) (uint64, error) {
	version, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		return 0, usagef("%q is not a version; write a number from `forebay config history`", text)
	}
	return version, nil
}

func parseNode(text string) (uint16, error) {
	n, err := strconv.ParseUint(text, 10, 16)
	if err != nil || n == 0 {
		return 0, usagef("%q is not a node number; write 1 to 65535", text)
	}
	return uint16(n), nil
}

func (o *operation) parameters() url.Values {
	all := url.Values{}
	for name, value := range o.given {
		all.Set(name, fmt.Sprint(value))
	}
	return all
}
