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
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"forebay/appliance"
	"forebay/httpapi/admin"
)

// This file generates CLI commands from the table of admin operations. See admin.Operation.Command.

// addOperationCommands generates the CLI commands that the admin operations in table declare. A
// generated command sends one request and prints the response. If a handwritten command with the
// same name already exists, the handwritten command is kept, and its help text gains a description
// of the request.
func addOperationCommands(a *app, root *cobra.Command, table []admin.Operation) {
	optionsByCommand := commandOptions()
	commandsByName := map[string]*operationCommand{}
	for _, op := range table {
		for _, line := range op.CLICommands() {
			name, args, flag := parseCommand(line)
			cmd := findOrCreateCommand(root, name)
			if cmd.RunE == nil {
				commandsByName[name] = newOperationCommand(cmd, args, optionsByCommand[name]...)
				cmd.RunE = a.withClient(commandsByName[name].newRunFunc(a))
				cmd.Short = shortHelp(op.Summary, args)
				cmd.Example = "  forebay " + line
			}
			if o := commandsByName[name]; o != nil {
				o.addRoute(op.Route, flag)
			}
			if op.NeedsConfirmation && cmd.Flags().Lookup("yes") == nil {
				a.addYesFlag(cmd)
			}
			cmd.Long += "\n\n" + adminRequestHelpText(op, args, flag)
		}
	}
}

// parseCommand splits a command line such as "key list [ACCOUNT]" or "verify --write-off" into the
// command name, argument names and flag.
func parseCommand(line string) (name string, args []string, flag string) {
	line, flag, _ = strings.Cut(line, " --")
	words := strings.Fields(line)
	firstArgIndex := slices.IndexFunc(words, func(word string) bool { return word == strings.ToUpper(word) })
	if firstArgIndex < 0 {
		return line, nil, flag
	}
	return strings.Join(words[:firstArgIndex], " "), words[firstArgIndex:], flag
}

// findOrCreateCommand returns the command with a name such as "account secret show". If the command
// or any of its parent commands is missing, findOrCreateCommand creates it. A newly created command
// has no action.
func findOrCreateCommand(parent *cobra.Command, name string) *cobra.Command {
	word, rest, nested := strings.Cut(name, " ")
	var cmd *cobra.Command
	i := slices.IndexFunc(parent.Commands(), func(c *cobra.Command) bool { return c.Name() == word })
	switch {
	case i >= 0:
		cmd = parent.Commands()[i]
	case nested:
		cmd = newCommandGroup(word)
		parent.AddCommand(cmd)
	default:
		cmd = newCommand(word, nil)
		parent.AddCommand(cmd)
	}
	if nested {
		return findOrCreateCommand(cmd, rest)
	}
	return cmd
}

// paramPattern matches a parameter, such as :account, in a route or in an admin operation's
// summary.
var paramPattern = regexp.MustCompile(`[:*]\w+`)

// substituteParams replaces the parameters in text with the elements of values, in order. The
// result unusedValues holds the values that are left over. ok is false if there are too few values.
func substituteParams(text string, values []string) (_ string, unusedValues []string, ok bool) {
	if len(paramPattern.FindAllString(text, -1)) > len(values) {
		return "", nil, false
	}
	text = paramPattern.ReplaceAllStringFunc(text, func(string) string {
		value := values[0]
		values = values[1:]
		return value
	})
	return text, values, true
}

// substituteArgNames replaces each parameter in text, such as :account, with the name of the
// corresponding command-line argument.
func substituteArgNames(text string, args []string) string {
	text, _, _ = substituteParams(text, args)
	return strings.NewReplacer("[", "", "]", "").Replace(text)
}

func shortHelp(text string, args []string) string {
	return strings.ToUpper(text[:1]) + substituteArgNames(text, args)[1:]
}

// adminRequestHelpText returns the help paragraph that shows a command's admin API request and the
// role that the request requires.
func adminRequestHelpText(op admin.Operation, args []string, flag string) string {
	method, path := op.MethodAndPath()
	label := "Request"
	if flag != "" {
		label += " with --" + flag
	}
	role := strings.Join(op.RoleNames(), " or ")
	return fmt.Sprintf("%s: %s %s\nRequired role with --server: %s.",
		label, method, substituteArgNames(path, args), role)
}

// matchRoute picks the first route for which args has enough values to fill all path parameters. It
// returns the resulting "METHOD /path" and the number of arguments used.
func matchRoute(routes, args []string) (request string, usedArgCount int) {
	var escapedArgs []string
	for _, arg := range args {
		escapedArgs = append(escapedArgs, url.PathEscape(arg))
	}
	for _, route := range routes {
		if request, unusedArgs, ok := substituteParams(route, escapedArgs); ok {
			return request, len(args) - len(unusedArgs)
		}
	}
	panic(fmt.Sprintf("none of the routes %q matches %d arguments", routes, len(args)))
}

// routeFor returns the "METHOD /path" of the admin operation behind a command such as "message
// show", with args filled in.
func routeFor(command string, args ...string) string {
	var routes []string
	for _, op := range appliance.Operations() {
		for _, line := range op.CLICommands() {
			if name, _, flag := parseCommand(line); name == command && flag == "" {
				routes = append(routes, op.Route)
			}
		}
	}
	request, _ := matchRoute(routes, args)
	return request
}

// operationCommand is a command that sends one admin API request.
type operationCommand struct {
	*cobra.Command
	routes []string // candidate routes; matchRoute picks one
	// argNames holds the request field name for each positional argument that is not part of the
	// URL path.
	argNames []string
	// requestValues holds the parsed arguments and flags. They are sent as the JSON body or, for
	// GET and DELETE, as query parameters.
	requestValues map[string]any
	// requiredFlag is the name of a flag that the user must set, or "" if no flag is required.
	requiredFlag  string
	validate      func(values map[string]any, args []string) string // see withValidator
	resultPrinter textPrinter
	checkResult   func(result any) error // decides from the response whether the command failed

	successText string // word such as "deleted" to print if the response has no body
}

func newOperationCommand(cmd *cobra.Command, args []string, options ...commandOption) *operationCommand {
	o := &operationCommand{Command: cmd, requestValues: map[string]any{}, resultPrinter: printFields,
		successText: "done"}
	for _, arg := range args {
		o.Use += " " + arg
		o.argNames = append(o.argNames, strings.ToLower(strings.Trim(arg, "[]")))
	}
	for _, apply := range options {
		apply(o)
	}
	return o
}

// addRoute adds an admin API route that the command may call. If flag is not empty, addRoute
// defines a Boolean flag with that name, and the route is used only if the flag is set.
func (o *operationCommand) addRoute(route, flag string) {
	if flag == "" {
		o.routes = append(o.routes, route)
		return
	}
	o.Flags().BoolFunc(flag, "", func(text string) error {
		flagEnabled, err := strconv.ParseBool(text)
		if flagEnabled {
			o.routes = []string{route}
		}
		return err
	})
}

func (o *operationCommand) newRunFunc(a *app) func(context.Context, *admin.Client, []string) error {
	return func(ctx context.Context, c *admin.Client, args []string) error {
		request, body, err := o.buildRequest(args)
		if err != nil {
			return err
		}
		result, err := a.callWithConfirmation(ctx, c, request, body)
		if err != nil {
			return err
		}
		if result == nil { // no response body: print a confirmation such as "deleted ID"
			result, _ = json.Marshal(map[string]string{o.successText: strings.Join(args, " ")})
		}
		err = a.print(result, o.resultPrinter)
		if err == nil && o.checkResult != nil {
			err = o.checkResult(result)
		}
		return err
	}
}

// buildRequest converts the command's arguments into an admin API request of the form "METHOD
// /path". It also returns the request body, if there is one.
func (o *operationCommand) buildRequest(args []string) (request string, body any, err error) {
	if o.validate != nil {
		if reason := o.validate(o.requestValues, args); reason != "" {
			return "", nil, usagef("%s: %s", o.CommandPath(), reason)
		}
	}

	request, pathArgs := matchRoute(o.routes, args)
	for i, text := range args {
		value, err := parseArgument(strings.Fields(o.Use)[i+1], text)
		if err != nil {
			return "", nil, err
		}
		if i >= pathArgs {
			o.requestValues[o.argNames[i]] = value
		}
	}

	if o.requiredFlag != "" && o.requestValues[o.requiredFlag] == nil {
		valueName, _ := pflag.UnquoteUsage(o.Flag(o.requiredFlag))
		return "", nil, usagef("%s: missing %s; add --%s",
			o.CommandPath(), valueName, o.requiredFlag)
	}

	method, _, _ := strings.Cut(request, " ")
	switch {
	case len(o.requestValues) == 0 && method == "PATCH":
		return "", nil, usagef("%s: nothing to change; see `%[1]s --help`", o.CommandPath())
	case len(o.requestValues) == 0:
		return request, nil, nil
	case method == "GET" || method == "DELETE":
		return request + "?" + o.queryParams().Encode(), nil, nil
	}
	return request, o.requestValues, nil
}

// parseArgument parses a positional argument. name is the argument's placeholder in the command's
// usage line, and determines the type of the result.
func parseArgument(name, text string) (any, error) {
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
		return 0, usagef("%q is not a version; use a number from `forebay config history`", text)
	}
	return version, nil
}

func parseNode(text string) (uint16, error) {
	n, err := strconv.ParseUint(text, 10, 16)
	if err != nil || n == 0 {
		return 0, usagef("%q is not a node number; use 1 to 65535", text)
	}
	return uint16(n), nil
}

func (o *operationCommand) queryParams() url.Values {
	query := url.Values{}
	for name, value := range o.requestValues {
		query.Set(name, fmt.Sprint(value))
	}
	return query
}
