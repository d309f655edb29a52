package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/config"
	"forebay/appliance/recovery"
)

// An option gives a command something that its operation does not say: a flag, or a way to print.
type option func(*operation)

// options returns those of the commands that have any. All others have no flags, and print facts.
func options() map[string][]option {
	account := prints(columns("id", "plan", "suspended", "keys", "created_at", "name",
		"callback_url", "time_zone", "providers"))
	key := prints(columns("id", "account", "test", "scopes", "created_at", "last_used_at",
		"expires_at", "revoked_at", "label"))
	plan := prints(columns("name", "requests_per_minute", "burst", "concurrent", "per_day",
		"per_month", "bytes_per_day", "endpoints", "highest_priority", "channels", "providers",
		"text_retention", "mode"))
	endpoint := prints(columns("id", "account", "host", "state", "reason", "since", "disabled_at",
		"last_response", "types", "headers", "description"))
	breaker := prints(columns("name", "state", "open_on", "forced", "forced_by", "failures",
		"since", "next_probe", "reason"))
	return map[string][]option{
		"account create": {account, required("plan"), text("name", "callback-url")},
		"account set": {account, text("plan", "name", "callback-url", "time-zone"),
			flag("provider", "providers", asIs)},
		"account list":          {account},
		"account show":          {account},
		"account suspend":       {account, always("suspended", true)},
		"account resume":        {account, always("suspended", false)},
		"account delete":        {text("waiting"), confirms("deleted")},
		"account secret show":   {prints(line("secret"))},
		"account secret rotate": {prints(line("secret"))},

		"key create": {prints(line("key")), yes("platform"), yes("test"),
			text("prefix", "scopes", "label"), flag("expires", "ttl-seconds", lifetime),
			usable(forWhom)},
		"key list":   {key},
		"key revoke": {key},

		"plan list":   {plan},
		"plan delete": {confirms("deleted")},
		"plan set": {plan,
			text("requests-per-minute", "burst", "concurrent", "per-day", "per-month"),
			text("bytes-per-day", "endpoints", "highest-priority", "mode", "text-retention"),
			flag("channels", "channels", several), flag("providers", "providers", several)},

		"token create": {prints(line("token")), text("role")},
		"token list":   {prints(operatorTable)},
		"token revoke": {confirms("revoked")},

		"endpoint list": {endpoint},
		"endpoint set": {endpoint, text("url", "description"),
			flag("types", "types", several), flag("headers", "headers", fromFile)},
		"endpoint enable":  {endpoint},
		"endpoint disable": {endpoint},

		"provider list": {prints(columns("name", "channel", "from", "fallback", "breaker", "queued",
			"sent", "failed", "stop_reason"))},
		"provider test": {required("to")},

		"breaker list":  {breaker},
		"breaker open":  {breaker},
		"breaker close": {breaker},
		"breaker auto":  {breaker},

		"cluster status":   {prints(memberTable)},
		"cluster add":      {prints(memberTable)},
		"cluster remove":   {prints(removedTable)},
		"cluster transfer": {prints(memberTable), flag("to", "node", node)},

		"config reload": {judged(inForce)},
		"config history": {prints(columns("version", "running", "at", "actor", "source", "outcome",
			"changed"))},
		"config diff": {sentAs("from", "to")},

		"message list": {since, until, flag("limit", "limit", pageSize),
			filter("account", "status", "channel", "to", "client-ref"), text("cursor"),
			prints(columns("id", "accepted_at", "status", "channel", "priority", "account", "to",
				"client_ref"))},
		"message release": {confirms("released")},

		"usage":     {prints(usageTable), flag("month", "month", month), text("deleted")},
		"audit-log": {prints(columns("time", "node", "actor", "remote", "action", "code"))},
		"erase":     {filter("to", "account"), usable(whose)},
		"verify":    {judged(noneMissing), flag("since", "since", moment), text("node")},
	}
}

func prints(text view) option { return func(o *operation) { o.view = text } }

// confirms sets the word, such as "deleted", that a command prints if the response has no body.
func confirms(word string) option { return func(o *operation) { o.confirmation = word } }

// always sends a member even if no flag says so.
func always(name string, value any) option { return func(o *operation) { o.given[name] = value } }

// sentAs gives the arguments other names in the request than they have in the use line.
func sentAs(names ...string) option { return func(o *operation) { o.names = names } }

// text adds flags whose values are sent as they are, under the flags' names.
func text(names ...string) option {
	return func(o *operation) {
		for _, name := range names {
			flag(name, name, asIs)(o)
		}
	}
}

// filter is text for flags that select messages. An empty one would select all, and is more likely
// a variable that is not set.
func filter(names ...string) option {
	return func(o *operation) {
		for _, name := range names {
			flag(name, name, notEmpty)(o)
		}
	}
}

func notEmpty(text string) (any, error) {
	if text == "" {
		return nil, errors.New("is empty; leave the flag out to select all")
	}
	return text, nil
}

// usable refuses a command line if check says what is wrong with it.
func usable(check func(given map[string]any, args []string) string) option {
	return func(o *operation) { o.check = check }
}

func forWhom(given map[string]any, args []string) string {
	if platform := given["platform"] == true; platform == (len(args) > 0) {
		return "for whom is the key? Name an account or, for all accounts, add --platform"
	}
	return ""
}

func whose(given map[string]any, _ []string) string {
	if len(given) != 1 {
		return "whose messages? Add either --to or --account"
	}
	return ""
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
	if err == nil && d < time.Second { // 0 would mean for ever
		err = errors.New("write at least 1s, or leave the flag out")
	}
	return int64(d.Seconds()), err
}

func fromFile(name string) (any, error) {
	text, err := os.ReadFile(name)
	return jsontext.Value(text), err
}

func node(text string) (any, error) { return parseNode(text) }

func month(text string) (any, error) {
	if _, err := time.Parse("2006-01", text); err != nil {
		return nil, errors.New("not a month; write for example 2026-11")
	}
	return text, nil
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

// judged makes the command fail for some answers, after it has printed them.
func judged[T any](judge func(T) error) option {
	return func(o *operation) { o.judge = func(answer any) error { return judge(as[T](answer)) } }
}

func noneMissing(x recovery.Verification) error {
	if x.Missing == 0 {
		return nil
	}
	return fmt.Errorf("%d accepted messages are in neither log nor store, the first with "+
		"number %d. If a disk was lost, or a part or the database was restored from a backup, "+
		"that is why. Once you know the cause, `forebay verify --write-off` counts them as known",
		x.Missing, slices.Min(append(x.MissingSeqs, x.To)))
}
