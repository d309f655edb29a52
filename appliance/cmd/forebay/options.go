package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/internal/recovery"
	"forebay/raftstate/account"
)

// commandOption customizes a command that is generated from an admin operation, for example by
// adding a flag or an output format.
type commandOption func(*operationCommand)

// commandOptions returns the options of the commands that are generated from admin operations. The
// map is keyed by command name. A command that is not in the map has no flags and prints its
// response with printFields.
func commandOptions() map[string][]commandOption {
	overrideFlags := nullableFlags(account.OverridableLimits())
	overridesView := withResultPrinter(tablePrinter("id", "plan", "overrides"))
	account := withResultPrinter(tablePrinter("id", "plan", "suspended", "keys", "created_at", "name",
		"callback_url", "time_zone", "providers", "allowed_from", "overrides"))
	keyTable := tablePrinter("id", "account", "test", "scopes", "created_at", "created_by",
		"last_used_at", "expires_at", "revoked_at", "label")
	planView := withResultPrinter(tablePrinter("name", "requests_per_minute", "burst", "concurrent", "per_day",
		"per_month", "bytes_per_day", "endpoints", "state_bytes", "highest_priority", "channels",
		"providers", "text_retention", "mode"))
	endpointView := withResultPrinter(tablePrinter("id", "account", "host", "state", "reason", "since", "disabled_at",
		"last_response", "types", "ordered", "headers", "created_by", "updated_by", "description"))
	breakerView := withResultPrinter(tablePrinter("name", "state", "open_on", "forced", "forced_by", "failures",
		"since", "next_probe", "reason"))
	platformView := withResultPrinter(tablePrinter("name", "plan", "callback_url"))

	return map[string][]commandOption{
		"account create": {account, requiredStringFlag("plan"), stringFlags("name", "callback-url")},
		"account set": {account, stringFlags("plan", "name", "callback-url", "time-zone"),
			withParsedFlag("providers", "providers", parseList),
			withParsedFlag("allowed-from", "allowed-from", parseList)},
		"account list":          {account},
		"account show":          {account},
		"account suspend":       {account, withFixedValue("suspended", true)},
		"account resume":        {account, withFixedValue("suspended", false)},
		"account delete":        {stringFlags("waiting"), withSuccessText("deleted")},
		"account secret show":   {withResultPrinter(singleFieldPrinter("secret"))},
		"account secret rotate": {withResultPrinter(singleFieldPrinter("secret"))},

		"key create": {withResultPrinter(singleFieldPrinter("key")), boolFlag("platform"), boolFlag("test"),
			stringFlags("prefix", "scopes", "label"), withParsedFlag("expires", "ttl-seconds", parseTTLSeconds),
			stringFlags("callback-url", "plan"), withValidator(requireAccountOrPlatform)},
		"key list":   {withResultPrinter(keyTable)},
		"key revoke": {withResultPrinter(revokedKeyPrinter(keyTable))},

		"platform list":          {platformView},
		"platform set":           {platformView, stringFlags("callback-url", "plan")},
		"platform delete":        {withSuccessText("deleted")},
		"platform secret show":   {withResultPrinter(singleFieldPrinter("secret"))},
		"platform secret rotate": {withResultPrinter(singleFieldPrinter("secret"))},

		"encryption reencrypt": {boolFlag("replace-lost")},

		"limits set":   {overridesView, overrideFlags},
		"limits clear": {overridesView},

		"plan list":   {planView},
		"plan delete": {withSuccessText("deleted")},
		"plan set": {planView,
			stringFlags("requests-per-minute", "burst", "concurrent", "per-day", "per-month"),
			stringFlags("bytes-per-day", "endpoints", "highest-priority", "mode", "text-retention"),
			stringFlags("state-bytes"),
			withParsedFlag("channels", "channels", parseList), withParsedFlag("providers", "providers", parseList)},

		"token create": {withResultPrinter(singleFieldPrinter("token")), stringFlags("role")},
		"token list":   {withResultPrinter(printOperators)},
		"token revoke": {withSuccessText("revoked")},

		"endpoint list": {endpointView},
		"endpoint set": {endpointView, stringFlags("url", "description"), boolFlag("ordered"),
			withParsedFlag("types", "types", parseList), withParsedFlag("headers", "headers", readJSONFile)},
		"endpoint enable":  {endpointView},
		"endpoint disable": {endpointView},

		"provider list": {withResultPrinter(printProviderList)},
		"provider show": {withResultPrinter(printProviderFields)},
		"provider test": {requiredStringFlag("to")},

		"alert test": {withResultPrinter(tablePrinter("receiver", "type", "response", "error")),
			withResultCheck(checkTestAlertWasSent)},

		"breaker list":  {breakerView},
		"breaker open":  {breakerView},
		"breaker close": {breakerView},
		"breaker auto":  {breakerView},

		"cluster status":   {withResultPrinter(printMembers)},
		"cluster add":      {withResultPrinter(printAddedMember)},
		"cluster remove":   {withResultPrinter(printRemovedMember)},
		"cluster transfer": {withResultPrinter(printMembers), withParsedFlag("to", "node", parseNodeFlag)},
		"upgrade finalize": {withResultPrinter(printFinalizedUpgrade)},

		"conflict list": {withResultPrinter(tablePrinter("id", "account", "change", "changed_at", "effect"))},

		"config reload": {withResultCheck(errorFromReloadResult)},
		"config history": {withResultPrinter(tablePrinter("version", "running", "at", "actor", "source", "outcome",
			"changed"))},
		"config diff": {withArgNames("from", "to")},

		"message list": {sinceFlag, untilFlag, withParsedFlag("limit", "limit", parsePageSize),
			nonEmptyStringFlags("account", "status", "channel", "to", "client-ref", "type", "host"),
			nonEmptyStringFlags("outcome"), stringFlags("cursor"), callbacksFlag,
			withResultPrinter(printMessageList)},
		"message release": {withSuccessText("released")},

		"usage": {withResultPrinter(printUsageCounts), withParsedFlag("month", "month", parseMonth),
			stringFlags("deleted")},
		"audit-log": {stringFlags("account", "key"),
			withResultPrinter(tablePrinter("time", "node", "actor", "account", "remote",
				"action", "code"))},
		"erase": {
			nonEmptyStringFlags("to", "account"),
			boolFlag("remove-opt-outs"),
			withValidator(validateMessageSelector),
		},
		"verify": {withResultCheck(checkNoMessagesMissing), withParsedFlag("since", "since", parseTime),
			stringFlags("node")},
	}
}

func withResultPrinter(v textPrinter) commandOption {
	return func(o *operationCommand) { o.resultPrinter = v }
}

// revokedKeyPrinter returns a printer for a revoked key, the endpoints that the key has created or
// changed, and the provider settings to which it has had access.
func revokedKeyPrinter(printKey textPrinter) textPrinter {
	return func(w io.Writer, result any) {
		printKey(w, result)
		fields := fieldsByName(toJSONNode(result))
		printForReview := func(field, heading string, columns ...string) {
			if list := fields[field]; list != nil && len(list.children) > 0 {
				printRow(w, "")
				printRow(w, heading)
				printRow(w,
					"If the key has leaked, review them as emergency.md in the manual describes.")
				printTable(w, list.children, columns)
			}
		}
		printForReview("endpoints",
			"The key has created or changed these endpoints, which still receive events.",
			"id", "account", "host", "state", "created_by", "updated_by", "updated_at")
		printForReview("provider_settings",
			"The key could read and change these provider settings, which are still in use.",
			"account", "provider", "username", "from", "phone_number_id", "updated_at", "breaker")
	}
}

// withSuccessText sets the word, such as "deleted", that a command prints if the response has no
// body.
func withSuccessText(successText string) commandOption {
	return func(o *operationCommand) { o.successText = successText }
}

// withFixedValue sets a request field to a fixed value. The command always sends that value,
// without the user passing a flag.
func withFixedValue(name string, value any) commandOption {
	return func(o *operationCommand) { o.requestValues[name] = value }
}

// withArgNames sets the request fields in which the positional arguments are sent. By default, the
// fields are named after the arguments in the command's usage line.
func withArgNames(names ...string) commandOption {
	return func(o *operationCommand) { o.argNames = names }
}

// stringFlags adds a string flag for each name. Each flag's value is sent unchanged in the request
// field with the same name.
func stringFlags(names ...string) commandOption {
	return func(o *operationCommand) {
		for _, name := range names {
			withParsedFlag(name, name, parseString)(o)
		}
	}
}

// nullableFlags adds a string flag for each request field. An empty value is sent as null.
func nullableFlags(fields []string) commandOption {
	parse := func(text string) (any, error) {
		if text == "" {
			return nil, nil
		}
		return text, nil
	}
	return func(o *operationCommand) {
		for _, field := range fields {
			withParsedFlag(strings.ReplaceAll(field, "_", "-"), field, parse)(o)
		}
	}
}

// nonEmptyStringFlags is like stringFlags, but rejects empty values. It is for flags that filter
// messages. An empty filter would match all messages, and most likely comes from an unset shell
// variable.
func nonEmptyStringFlags(names ...string) commandOption {
	return func(o *operationCommand) {
		for _, name := range names {
			withParsedFlag(name, name, parseNonEmpty)(o)
		}
	}
}

func parseNonEmpty(text string) (any, error) {
	if text == "" {
		return nil, errors.New("must not be empty; omit the flag to select all messages")
	}
	return text, nil
}

// withValidator makes the command fail with a usage error if check returns a non-empty reason.
func withValidator(check func(values map[string]any, args []string) string) commandOption {
	return func(o *operationCommand) { o.validate = check }
}

func requireAccountOrPlatform(values map[string]any, args []string) string {
	if isPlatformKey := values["platform"] == true; isPlatformKey == (len(args) > 0) {
		return "specify either an account, or --platform for a key that covers all accounts"
	}
	return ""
}

func validateMessageSelector(values map[string]any, _ []string) string {
	if (values["to"] == nil) == (values["account"] == nil) {
		return "specify either --to or --account"
	}
	return ""
}

func requiredStringFlag(name string) commandOption {
	return func(o *operationCommand) { stringFlags(name)(o); o.requiredFlag = name }
}

// withParsedFlag adds a flag whose value is converted by parse and sent in the request field
// fieldName.
func withParsedFlag(name, fieldName string, parse func(string) (any, error)) commandOption {
	return func(o *operationCommand) {
		o.Flags().Func(name, "", func(text string) (err error) {
			o.requestValues[strings.ReplaceAll(fieldName, "-", "_")], err = parse(text)
			return err
		})
	}
}

func boolFlag(name string) commandOption {
	return func(o *operationCommand) {
		o.Flags().BoolFunc(name, "", func(text string) (err error) {
			o.requestValues[strings.ReplaceAll(name, "-", "_")], err = strconv.ParseBool(text)
			return err
		})
	}
}

func parseString(text string) (any, error) { return text, nil }

func parseTTLSeconds(text string) (any, error) {
	d, err := config.ParseDuration(text)
	// A shorter duration would be truncated to 0 seconds, which means that the key never expires.
	if err == nil && d < time.Second {
		err = errors.New("use at least 1s, or omit the flag")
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
		return nil, errors.New("not a month; use the form 2026-11")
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
	if ago, durationErr := config.ParseDuration(text); err != nil && durationErr == nil {
		t, err = time.Now().Add(-ago), nil
	}
	if err != nil {
		return "", errors.New(
			"not a time; use a date (2026-11-23), a timestamp (2026-11-23T13:20:00Z) or an age " +
				"(15m, 2d)")
	}
	return t.UTC().Format(time.RFC3339Nano), nil
}

// withResultCheck makes the command call check with the response, after the response has been
// printed. If check returns an error, the command fails.
func withResultCheck[T any](check func(T) error) commandOption {
	return func(o *operationCommand) {
		o.checkResult = func(result any) error { return check(convertViaJSON[T](result)) }
	}
}

func checkTestAlertWasSent(resp monitor.AlertTestResponse) error {
	for _, r := range resp.Data {
		if r.Error != "" {
			return fmt.Errorf("the test failed; check %s and its receiver: %s", r.Receiver, r.Error)
		}
	}
	return nil
}

func checkNoMessagesMissing(result recovery.VerificationResult) error {
	if result.UnqueuedCount > 0 {
		return fmt.Errorf("%d pending messages are missing from the embedded store's queue, and "+
			"may never be sent. To rebuild the queue, stop the node, run "+
			"`forebay restore --component store --as-is`, and start the node. The store may also "+
			"have forgotten that some were sent or canceled, so review "+
			"`forebay message list --may-repeat` and the scheduled messages before you run "+
			"`forebay message release`", result.UnqueuedCount)
	}
	if result.MissingCount == 0 {
		return nil
	}
	if warning := result.ReplicaWarning(); warning != "" {
		return fmt.Errorf("%d accepted messages were not found. %s Start, upgrade or remove that "+
			"node, and verify again", result.MissingCount, warning)
	}
	return fmt.Errorf("%d accepted messages are missing from both the WAL and the store, "+
		"starting at sequence number %d. A lost disk, or a restore of the data directory or the "+
		"database, explains the loss. Once you know the cause, acknowledge the loss with "+
		"`forebay verify --write-off` on each node that reports it",
		result.MissingCount, slices.Min(append(result.MissingSeqs, result.ToSeq)))
}
