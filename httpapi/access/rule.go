// Package access decides who may call a route of the public API or the admin API, and which body
// fields, query parameters and headers each caller may send.
//
// Each route declares one Rule. Access is denied by default: the zero Rule admits nobody, and an
// input that a Rule does not name never reaches the route's handler, even if the handler knows the
// input. A Rule says nothing about individual objects, so handlers still check that a message or an
// endpoint belongs to the caller.
//
// TestAccessRulesAreEnforced in package appliance sends every input of every route with every kind
// of credential. The same rules generate the tables in packaging/doc/access.md.
package access

import (
	"bytes"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// Rule declares who may call a route, and what each caller may send. To send an input, a caller
// must be in both Callers and the input's own set.
type Rule struct {
	Callers Callers
	Body    Inputs // the top-level fields of the JSON body
	Query   Inputs
	Headers Inputs // names from ControlledHeaders
}

// Inputs says who may send which inputs. Each key is a space-separated list of names.
type Inputs map[string]Callers

// ControlledHeaders lists, in canonical form, the request headers that change what an
// authenticated request does. A Rule does not cover other headers, such as those for content
// negotiation and tracing, because browsers and proxies add them.
var ControlledHeaders = []string{
	"Forebay-Account", "Forebay-Plan", "Idempotency-Key", "If-Match", "Prefer",
}

// CallersOf returns who may send the named input. The set is empty if the input is not declared.
func (in Inputs) CallersOf(name string) (allowed Callers) {
	for names, callers := range in {
		for declared := range strings.FieldsSeq(names) {
			if declared == name {
				allowed |= callers
			}
		}
	}
	return allowed
}

// Names returns the sorted names of the declared inputs.
func (in Inputs) Names() (names []string) {
	for list := range in {
		names = append(names, strings.Fields(list)...)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// CheckRequest checks the caller, the headers and the query string of r. It returns a 403 problem
// if the caller may not use the route or one of the inputs, and a 400 problem for an undeclared
// query parameter. It also rejects a header (400), a path (404) or a parameter (422) that is not
// valid text; see message.IsValidText.
//
// CheckRequest removes from r the ControlledHeaders that the rule does not declare. Rejecting them
// would break clients that send a header such as Idempotency-Key with every request. A header or
// query parameter with an empty value counts as absent.
func (rule *Rule) CheckRequest(caller Callers, r *http.Request) *problem.Problem {
	if !rule.Callers.Includes(caller) {
		const violation = "must be a credential of a kind and scope that this route allows"
		return problem.New(problem.Forbidden, caller.describe()+" may not make this request.",
			problem.FieldError{Parameter: "Authorization", Detail: violation})
	}

	for _, name := range ControlledHeaders {
		values, isPresent := r.Header[name]
		if !isPresent {
			continue
		}
		switch allowed := rule.Headers.CallersOf(name); {
		case allowed == 0:
			delete(r.Header, name)
		case !allowed.Includes(caller) && slices.ContainsFunc(values, isNotEmpty):
			return forbiddenInput(caller, "header "+name, problem.FieldError{Parameter: name})
		case slices.ContainsFunc(values, isInvalidText):
			return problem.New(problem.Malformed, "The header "+name+" "+invalidTextViolation+".")
		}
	}

	if !message.IsValidText(r.URL.Path) {
		return problem.New(problem.NotFound, "The path "+invalidTextViolation+".")
	}
	if r.URL.RawQuery == "" { // the common case, which must not allocate
		return nil
	}
	return rule.checkQuery(caller, r.URL.RawQuery)
}

const invalidTextViolation = "must be UTF-8 text without U+0000"

func isInvalidText(value string) bool { return !message.IsValidText(value) }
func isNotEmpty(value string) bool    { return value != "" }

func (rule *Rule) checkQuery(caller Callers, rawQuery string) *problem.Problem {
	values, err := url.ParseQuery(rawQuery)
	if err != nil {
		return problem.New(problem.Malformed, "The query string is malformed.")
	}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		field := problem.FieldError{Parameter: name}
		switch allowed := rule.Query.CallersOf(name); {
		case !slices.ContainsFunc(values[name], isNotEmpty):
		// If a misspelled filter were ignored, the request would apply to too many objects.
		case allowed == 0:
			field.Detail = "is not allowed, because this route has no parameters"
			if len(rule.Query) > 0 {
				field.Detail = "is not one of " + strings.Join(rule.Query.Names(), ", ")
			}
			const detail = "The query string has an unknown parameter."
			return problem.New(problem.Malformed, detail, field)
		case !allowed.Includes(caller):
			return forbiddenInput(caller, "parameter "+name, field)
		case slices.ContainsFunc(values[name], isInvalidText):
			field.Detail = invalidTextViolation
			return problem.New(problem.Invalid, "A query parameter is not valid.", field)
		}
	}
	return nil
}

// CheckBody checks the fields of a JSON request body. It returns a 403 problem for a field that the
// caller may not send, even if the field's value is null. It returns a 400 problem for an
// undeclared field, and for a body that is not empty, null or a JSON object.
func (rule *Rule) CheckBody(caller Callers, body []byte) *problem.Problem {
	if len(body) == 0 {
		return nil
	}
	// The options accept every body that a handler's own decoder may accept.
	decoder := jsontext.NewDecoder(bytes.NewBuffer(body), message.PayloadJSONOptions)
	switch token, err := decoder.ReadToken(); {
	case err == nil && token.Kind() == 'n': // many clients encode a missing body as null
		return nil
	case err != nil || token.Kind() != '{':
		return problem.New(problem.Malformed, "The body must be one JSON object.")
	}
	for {
		token, err := decoder.ReadToken()
		if err != nil {
			return problem.FromJSONError(err)
		}
		if token.Kind() == '}' {
			return nil
		}
		name := token.String()
		pointer := jsontext.Pointer("").AppendToken(name)
		switch allowed := rule.Body.CallersOf(name); {
		case allowed == 0:
			return problem.UnknownField(pointer, rule.Body.Names())
		case !allowed.Includes(caller):
			field := problem.FieldError{Pointer: problem.JSONPointerToFragment(pointer)}
			return forbiddenInput(caller, "field "+name, field)
		}
		if err := decoder.SkipValue(); err != nil {
			return problem.FromJSONError(err)
		}
	}
}

func forbiddenInput(caller Callers, input string, field problem.FieldError) *problem.Problem {
	field.Detail = "must be omitted, or sent with a credential that may set it"
	return problem.New(problem.Forbidden, caller.describe()+" may not set the "+input+".", field)
}
