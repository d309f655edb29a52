package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"forebay/appliance/config"
	"forebay/appliance/recovery"
	"forebay/httpapi/admin"
)

type operation struct {
	*cobra.Command
	// given is what arguments and flags say: members of the body or, without one, parameters.
	given    map[string]any
	required string                 // the name of a flag
	instead  string                 // the request that a flag has chosen
	judge    func(answer any) error // decides by the answer whether the command has failed
}

type option func(*operation)

// operation makes the command that sends a request, such as "POST /accounts/ID/cancel". Words in
// capitals are the arguments of the use line. Arguments that are not in the path are sent by their
// names, as flags are. A body that is always the same may follow the path.
func (a *app) operation(use, request string, text view, options ...option) *cobra.Command {
	o := &operation{given: map[string]any{}}
	send := func(ctx context.Context, c *admin.Client, args []string) error {
		request, body, err := o.fill(cmp.Or(o.instead, request), args)
		if err != nil {
			return err
		}
		answer, err := admin.Ask[jsontext.Value](ctx, c, request, body)
		if err != nil {
			return err
		}
		if answer == nil { // deleted: ID
			done := strings.TrimSuffix(o.Name(), "e") + "ed"
			answer, _ = json.Marshal(map[string]string{done: strings.Join(args, " ")})
		}
		if err = a.print(answer, text); err == nil && o.judge != nil {
			err = o.judge(answer)
		}
		return err
	}
	o.Command = command(use, a.withClient(send))
	o.add(options...)
	return o.Command
}

func (o *operation) add(options ...option) {
	for _, set := range options {
		set(o)
	}
}

func (o *operation) fill(request string, args []string) (line string, body any, err error) {
	method, path, _ := strings.Cut(request, " ")
	path, always, _ := strings.Cut(path, " ")
	for i, text := range args {
		value, name := any(text), strings.Trim(strings.Fields(o.Use)[i+1], "[]")
		switch name {
		case "NODE":
			value, err = parseNode(text)
		case "VERSION", "A", "B":
			if value, err = strconv.ParseUint(text, 10, 64); err != nil {
				err = usagef("%q is not a version; write a number from `forebay config history`",
					text)
			}
		}
		if err != nil {
			return "", nil, err
		}
		if before, after, there := strings.Cut(path, name); there {
			path = before + url.PathEscape(text) + after
		} else {
			o.given[strings.ToLower(name)] = value
		}
	}
	path = strings.Replace(path, "/accounts/ACCOUNT", "", 1) // no account was named
	if o.required != "" && o.given[o.required] == nil {
		what, _ := pflag.UnquoteUsage(o.Flag(o.required))
		return "", nil, usagef("%s: which %s? Add --%s", o.CommandPath(), what, o.required)
	}
	switch {
	case always != "":
		body = jsontext.Value(always)
	case len(o.given) == 0 && method == "PATCH":
		return "", nil, usagef("%s: nothing to change; see `%[1]s --help`", o.CommandPath())
	case len(o.given) > 0 && (method == "GET" || method == "DELETE"):
		path += "?" + o.parameters().Encode()
	case len(o.given) > 0:
		body = o.given
	}
	return method + " " + path, body, nil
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
		all.Set(name, value.(string))
	}
	return all
}

// text adds flags whose values are sent as they are, under the flags' names.
func text(names ...string) option {
	return func(o *operation) {
		for _, name := range names {
			flag(name, name, asIs)(o)
		}
	}
}

func required(name string) option {
	return func(o *operation) { text(name)(o); o.required = name }
}

// flag adds a flag whose value is sent under another name, or in another form.
func flag(name, as string, read func(string) (any, error)) option {
	return func(o *operation) {
		o.Flags().Func(name, "", func(text string) (err error) {
			o.given[strings.ReplaceAll(as, "-", "_")], err = read(text)
			return err
		})
	}
}

func yes(name string) option {
	return func(o *operation) {
		o.Flags().BoolFunc(name, "", func(text string) (err error) {
			o.given[name], err = strconv.ParseBool(text)
			return err
		})
	}
}

func asIs(text string) (any, error) { return text, nil }

func lifetime(text string) (any, error) {
	d, err := config.ParseDuration(text)
	return int64(d.Seconds()), err
}

func fromFile(name string) (any, error) {
	text, err := os.ReadFile(name)
	return jsontext.Value(text), err
}

func several(text string) (any, error) {
	return strings.FieldsFunc(text, func(r rune) bool { return r == ',' }), nil
}

func moment(text string) (any, error) {
	t, err := time.Parse(time.RFC3339, text)
	if err != nil {
		t, err = time.ParseInLocation(time.DateOnly, text, time.Local)
	}
	if ago, agoErr := config.ParseDuration(text); err != nil && agoErr == nil {
		t, err = time.Now().Add(-ago), nil
	}
	if err != nil {
		return "", errors.New(
			"not a time; write 2026-11-23, 2026-11-23T13:20:00Z, or how long ago: 15m, 2d")
	}
	return t.UTC().Format(time.RFC3339Nano), nil
}

// instead adds a flag with which the command sends another request.
func instead(name, request string) option {
	return func(o *operation) {
		o.Flags().BoolFunc(name, "", func(text string) error {
			is, err := strconv.ParseBool(text)
			if is {
				o.instead = request
			}
			return err
		})
	}
}

// judged makes the command fail for some answers, after it has printed them.
func judged[T any](judge func(T) error) option {
	return func(o *operation) { o.judge = func(answer any) error { return judge(as[T](answer)) } }
}

func noneMissing(x recovery.Audit) error {
	if x.Missing == 0 {
		return nil
	}
	return fmt.Errorf("%d accepted messages are in neither log nor store, the first with "+
		"number %d. If a disk was lost, or a part or the database was restored from a backup, "+
		"that is why. Once you know the cause, `forebay audit --write-off` counts them as known",
		x.Missing, slices.Min(append(x.MissingNumbers, x.To)))
}

// operations are the commands that are a single request, as a table.
func operations(a *app) []*cobra.Command {
	account := columns("id", "tier", "suspended", "keys", "created_at", "name",
		"callback_url", "time_zone", "senders")
	key := columns("id", "account", "test", "rights", "created_at", "last_used_at",
		"expires_at", "revoked_at", "label")
	plan := columns("name", "requests_per_minute", "burst", "concurrent", "per_day", "per_month",
		"bytes_per_day", "endpoints", "highest_priority", "channels", "senders", "text_retention",
		"mode")
	endpoint := columns("id", "account", "host", "state", "reason", "since", "disabled_at",
		"last_answer", "types", "headers", "description")
	sender := columns("name", "channel", "from", "fallback", "breaker", "queued", "sent",
		"failed", "stopped_for")
	breaker := columns("name", "state", "open_on", "forced", "forced_by", "failures", "since",
		"next_probe", "reason")
	return []*cobra.Command{
		menu("account",
			a.operation("create ID", "POST /accounts", account,
				required("tier"), text("name", "callback-url")),
			a.operation("set ID", "PATCH /accounts/ID", account,
				text("tier", "name", "callback-url", "time-zone"), flag("sender", "senders", asIs)),
			a.operation("list", "GET /accounts", account),
			a.operation("show ID", "GET /accounts/ID", account),
			a.operation("suspend ID", `PATCH /accounts/ID {"suspended":true}`, account),
			a.operation("resume ID", `PATCH /accounts/ID {"suspended":false}`, account),
			a.operation("cancel ID", "POST /accounts/ID/cancel", facts),
			a.operation("delete ID", "DELETE /accounts/ID", facts, text("waiting")),
			menu("secret",
				a.operation("show ACCOUNT", "GET /accounts/ACCOUNT/secret", line("secret")),
				a.operation("rotate ACCOUNT", "POST /accounts/ACCOUNT/secret", line("secret")))),
		menu("key",
			a.operation("create [ACCOUNT]", "POST /accounts/ACCOUNT/keys", line("key"),
				yes("platform"), yes("test"), text("prefix", "rights", "label"),
				flag("expires", "ttl-seconds", lifetime)),
			a.operation("list [ACCOUNT]", "GET /accounts/ACCOUNT/keys", key),
			a.operation("revoke KEYID", "DELETE /keys/KEYID", key)),
		menu("plan",
			a.operation("list", "GET /plans", plan),
			a.operation("set NAME", "PUT /plans/NAME", plan,
				text("requests-per-minute", "burst", "concurrent", "per-day", "per-month"),
				text("bytes-per-day", "endpoints", "highest-priority", "mode", "text-retention"),
				flag("channels", "channels", several), flag("senders", "senders", several)),
			a.operation("delete NAME", "DELETE /plans/NAME", facts)),
		menu("token",
			a.operation("create NAME", "POST /tokens", line("token"), text("role")),
			a.operation("list", "GET /tokens", columns("name", "role", "created_at", "created_by")),
			a.operation("revoke NAME", "DELETE /tokens/NAME", facts)),
		menu("endpoint",
			a.operation("list [ACCOUNT]", "GET /endpoints", endpoint),
			a.operation("set ID", "PATCH /endpoints/ID", endpoint, text("url", "description"),
				flag("types", "types", several), flag("headers", "headers", fromFile)),
			a.operation("enable ID", "POST /endpoints/ID/enable", endpoint),
			a.operation("disable ID", "POST /endpoints/ID/disable", endpoint)),
		menu("sender",
			a.operation("list", "GET /senders", sender),
			a.operation("show NAME", "GET /senders/NAME", facts),
			a.operation("test NAME", "POST /senders/NAME/test", facts, required("to"))),
		menu("breaker",
			a.operation("list", "GET /breakers", breaker),
			a.operation("open NAME", "POST /breakers/NAME/open", breaker),
			a.operation("close NAME", "POST /breakers/NAME/close", breaker),
			a.operation("auto NAME", "POST /breakers/NAME/auto", breaker)),
		menu("limits", a.operation("show ACCOUNT", "GET /limits/ACCOUNT", facts)),
		menu("database", a.operation("take", "POST /database/take", facts)),
		a.operation("record", "GET /record",
			columns("time", "node", "actor", "remote", "what", "code")),
		a.operation("erase", "POST /erasures", facts, text("to", "account")),
		a.operation("audit", "GET /audit", facts, judged(noneMissing),
			flag("since", "since", moment), text("node"),
			instead("write-off", "POST /audit/write-off")),
	}
}
