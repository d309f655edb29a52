package problem

import (
	"errors"
	"fmt"
	"net/url"
	"reflect"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
)

// InvalidValueError is an error that a custom JSON unmarshaler returns for an invalid value. Its
// text, such as "must be a string", is safe to show to clients.
type InvalidValueError string

func (r InvalidValueError) Error() string { return string(r) }

// FromJSONError converts an error from json.Unmarshal to a Problem that says where the mistake is
// in the request body. The Problem omits err's own text, because that text refers to Go types.
func FromJSONError(err error) *Problem {
	if syntaxErr, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		if errors.Is(err, jsontext.ErrDuplicateName) {
			return MalformedField(syntaxErr.JSONPointer, "occurs more than once")
		}
		const detail = "The body is not a single JSON value in UTF-8 (RFC 8259): it is truncated " +
			"or invalid at byte %d."
		return New(Malformed, fmt.Sprintf(detail, syntaxErr.ByteOffset))
	}

	semanticErr, ok := errors.AsType[*json.SemanticError](err)
	if !ok {
		return New(Malformed, schemaMismatchDetail)
	}

	ruleErr, isRuleErr := errors.AsType[InvalidValueError](err)
	pointer := semanticErr.JSONPointer
	switch {
	case isRuleErr:
		return MalformedField(pointer, string(ruleErr))
	case errors.Is(err, json.ErrUnknownName):
		return UnknownField(pointer, nil)
	case errors.Is(err, strconv.ErrRange):
		field := FieldError{Pointer: JSONPointerToFragment(pointer), Detail: "is out of range"}
		return New(Invalid, "A number is out of range.", field)
	case semanticErr.GoType != nil && semanticErr.GoType.Kind() == reflect.String:
		return MalformedField(pointer, "must be a string")
	case semanticErr.GoType != nil && semanticErr.GoType.Kind() == reflect.Int64:
		return MalformedField(pointer, "must be an integer without a fraction or exponent")
	case semanticErr.GoType == reflect.TypeFor[[]byte]():
		return MalformedField(pointer, "must be a string in standard, padded base64 (RFC 4648 §4)")
	default:
		return MalformedField(pointer, describeWrongType(semanticErr))
	}
}

// describeWrongType names the JSON type that the decoder expected, if the Go type tells.
func describeWrongType(err *json.SemanticError) string {
	// Without an underlying error, the value was merely of another type. A time is the only struct
	// that the decoder itself reads from a string.
	if t := err.GoType; err.Err == nil && t != nil && t != reflect.TypeFor[time.Time]() {
		switch t.Kind() {
		case reflect.Bool:
			return "must be true or false"
		case reflect.Slice:
			return "must be an array"
		case reflect.Map, reflect.Struct:
			return "must be an object"
		}
	}
	return "has the wrong type"
}

// UnknownField returns the 400 problem for a field that the request's schema does not have. It
// lists the known fields, if any are given.
func UnknownField(pointer jsontext.Pointer, known []string) *Problem {
	detail := "is not a known field"
	if len(known) > 0 {
		detail += "; use one of " + strings.Join(known, ", ")
	}
	return MalformedField(pointer, detail)
}

const schemaMismatchDetail = "The JSON body does not match the schema of this request."

// MalformedField returns the 400 problem for one field of a JSON body.
func MalformedField(pointer jsontext.Pointer, detail string) *Problem {
	field := FieldError{Pointer: JSONPointerToFragment(pointer), Detail: detail}
	return New(Malformed, schemaMismatchDetail, field)
}

// JSONPointerToFragment formats a JSON Pointer as a URI fragment (RFC 6901 §6). The pointer is
// truncated to 80 bytes, because it contains member names from the client's request, which can be
// arbitrarily long.
func JSONPointerToFragment(pointer jsontext.Pointer) string {
	text := truncate(string(pointer), maxNameBytes)
	return "#" + (&url.URL{Fragment: text}).EscapedFragment()
}
