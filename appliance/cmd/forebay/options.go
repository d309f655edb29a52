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
type commandOption func(*operationCommand)

// commandOptions returns those of the commands that have any. All others have no flags, and print facts.
func commandOptions() map[string][]commandOption {
	account := withView(tableView("id", "plan", "suspended", "keys", "created_at", "name",
		"callback_url", "time_zone", "providers"))
	key := withView(tableView("id", "account", "test", "scopes", "created_at", "last_used_at",
		"expires_at", "revoked_at", "label"))
	plan := withView(tableView("name", "requests_per_minute", "burst", "concurrent", "per_day",
		"per_month", "bytes_per_day", "endpoints", "highest_priority", "channels", "providers",
		"text_retention", "mode"))
	endpoint := withView(tableView("id", "account", "host", "state", "reason", "since", "disabled_at",
		"last_response", "types", "headers", "description"))
	breaker := withView(tableView("name", "state", "open_on", "forced", "forced_by", "failures",
		"since", "next_probe", "reason"))
	return map[string][]commandOption{
		"account create": {account, requiredFlag("plan"), stringFlags("name", "callback-url")},
		"account set": {account, stringFlags("plan", "name", "callback-url", "time-zone"),
			parsedFlag("provider", "providers", parseString)},
		"account list":          {account},
		"account show":          {account},
		"account suspend":       {account, withFixedValue("suspended", true)},
		"account resume":        {account, withFixedValue("suspended", false)},
		"account delete":        {stringFlags("waiting"), confirms("deleted")},
		"account secret show":   {withView(fieldView("secret"))},
		"account secret rotate": {withView(fieldView("secret"))},

		"key create": {withView(fieldView("key")), boolFlag("platform"), boolFlag("test"),
			stringFlags("prefix", "scopes", "label"), parsedFlag("expires", "ttl-seconds", parseTTLSeconds),
			withValidator(validateKeyOwner)},
		"key list":   {key},
		"key revoke": {key},

		"plan list":   {plan},
		"plan delete": {confirms("deleted")},
		"plan set": {plan,
			stringFlags("requests-per-minute", "burst", "concurrent", "per-day", "per-month"),
			stringFlags("bytes-per-day", "endpoints", "highest-priority", "mode", "text-retention"),
			parsedFlag("channels", "channels", parseList), parsedFlag("providers", "providers", parseList)},

		"token create": {withView(fieldView("token")), stringFlags("role")},
		"token list":   {withView(printOperators)},
		"token revoke": {confirms("revoked")},

		"endpoint list": {endpoint},
		"endpoint set": {endpoint, stringFlags("url", "description"),
			parsedFlag("types", "types", parseList), parsedFlag("headers", "headers", readJSONFile)},
		"endpoint enable":  {endpoint},
		"endpoint disable": {endpoint},

		"provider list": {withView(tableView("name", "channel", "from", "fallback", "breaker", "queued",
			"sent", "failed", "stop_reason"))},
		"provider test": {requiredFlag("to")},

		"breaker list":  {breaker},
		"breaker open":  {breaker},
		"breaker close": {breaker},
		"breaker auto":  {breaker},

		"cluster status":   {withView(printMembers)},
		"cluster add":      {withView(printMembers)},
		"cluster remove":   {withView(printRemovedMember)},
		"cluster transfer": {withView(printMembers), parsedFlag("to", "node", parseNodeFlag)},

		"config reload": {withResultCheck(checkReloadResult)},
		"config history": {withView(tableView("version", "running", "at", "actor", "source", "outcome",
			"changed"))},
		"config diff": {withArgNames("from", "to")},

		"message list": {sinceFlag, untilFlag, parsedFlag("limit", "limit", parsePageSize),
			filterFlags("account", "status", "channel", "to", "client-ref"), stringFlags("cursor"),
			withView(tableView("id", "accepted_at", "status", "channel", "priority", "account", "to",
				"client_ref"))},
		"message release": {confirms("released")},

		"usage":     {withView(printUsageCounts), parsedFlag("month", "month", parseMonth), stringFlags("deleted")},
		"audit-log": {withView(tableView("time", "node", "actor", "remote", "action", "code"))},
		"erase":     {filterFlags("to", "account"), withValidator(validateMessageSelector)},
		"verify":    {withResultCheck(checkNoneMissing), parsedFlag("since", "since", parseTime), stringFlags("node")},
	}
}

func withView(v view) commandOption { return func(o *operationCommand) { o.view = v } }

// confirms sets the word, such as "deleted", that a command prints if the response has no body.
func confirms(word string) commandOption { return func(o *operationCommand) { o.confirmation = word } }

// withFixedValue sends a member even if no flag says so.
func withFixedValue(name string, value any) commandOption {
	return func(o *operationCommand) { o.values[name] = value }
}

// withArgNames gives the arguments other names in the request than they have in the use line.
func withArgNames(names ...string) commandOption {
	return func(o *operationCommand) { o.argNames = names }
}

// stringFlags adds flags whose values are sent as they are, under the flags' names.
func stringFlags(names ...string) commandOption {
	return func(o *operationCommand) {
		for _, name := range names {
			parsedFlag(name, name, parseString)(o)
		}
	}
}

// filterFlags is text for flags that select messages. An empty one would select all, and is more likely
// a variable that is not set.
func filterFlags(names ...string) commandOption {
	return func(o *operationCommand) {
		for _, name := range names {
			parsedFlag(name, name, parseNonEmpty)(o)
		}
	}
}

func parseNonEmpty(text string) (any, error) {
	if text == "" {
		return nil, errors.New("is empty; leave the flag out to select all")
	}
	return text, nil
}

// withValidator refuses a command line if check says what is wrong with it.
func withValidator(check func(values map[string]any, args []string) string) commandOption {
	return func(o *operationCommand) { o.validate = check }
}

func validateKeyOwner(values map[string]any, args []string) string {
	if platform := values["platform"] == true; platform == (len(args) > 0) {
		return "for whom is the key? Name an account or, for all accounts, add --platform"
	}
	return ""
}

func validateMessageSelector(values map[string]any, _ []string) string {
	if len(values) != 1 {
		return "whose messages? Add either --to or --account"
	}
	return ""
}

func requiredFlag(name string) commandOption {
	return func(o *operationCommand) { stringFlags(name)(o); o.requiredFlag = name }
}

// parsedFlag adds a flag whose value is sent under another name, or in another form.
func parsedFlag(name, fieldName string, parse func(string) (any, error)) commandOption {
	return func(o *operationCommand) {
		o.Flags().Func(name, "", func(text string) (err error) {
			o.values[strings.ReplaceAll(fieldName, "-", "_")], err = parse(text)
			return err
		})
	}
}

func boolFlag(name string) commandOption {
	return func(o *operationCommand) {
		o.Flags().BoolFunc(name, "", func(text string) (err error) {
			o.values[name], err = strconv.ParseBool(text)
			return err
		})
	}
}

func parseString(text string) (any, error) { return text, nil }

func parseTTLSeconds(text string) (any, error) {
	d, err := config.ParseDuration(text)
	if err == nil && d < time.Second { // 0 would mean for ever
		err = errors.New("write at least 1s, or leave the flag out")
	}
	return int64(d.Seconds()), err
}

func readJSONFile(name string) (any, error) {
	text, err := os.ReadFile(name)
	return jsontext.Value(text), err
}

func parseNodeFlag(text string) (any, error) { return parseNode(text) }

func parseMonth(text string) (any, error) {
	if _, err := time.Parse("2006-01", text); err != nil {
		return nil, errors.New("not a month; write for example 2026-11")
	}
	return text, nil
}

func parseList(text string) (any, error) {
	return strings.FieldsFunc(text, func(r rune) bool { return r == ',' }), nil
}

func parseTime(text string) (any, error) {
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

// withResultCheck makes the command fail for some answers, after it has printed them.
func withResultCheck[T any](check func(T) error) commandOption {
	return func(o *operationCommand) {
		o.checkResult = func(result any) error { return check(convertViaJSON[T](result)) }
	}
}

func checkNoneMissing(result recovery.Verification) error {
	if result.Missing == 0 {
		return nil
	}
	return fmt.Errorf("%d accepted messages are in neither log nor store, the first with "+
		"number %d. If a disk was lost, or a part or the database was restored from a backup, "+
		"that is why. Once you know the cause, `forebay verify --write-off` counts them as known",
		result.Missing, slices.Min(append(result.MissingSeqs, result.To)))
}
