package problem

import (
	"errors"
	"fmt"
	"net/url"
	"reflect"
	"strconv"
	"strings"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
)

// RuleError is the error of an unmarshaler whose text clients may read.
type RuleError string

func (r RuleError) Error() string { return string(r) }

// FromJSONError is the answer to a body that json.Unmarshal refuses with err. It does not quote err,
// whose text is about Go.
func FromJSONError(err error) *Problem {
	if syntaxErr, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		if errors.Is(err, jsontext.ErrDuplicateName) {
			return malformedField(syntaxErr.JSONPointer, "occurs twice")
		}
		const detail = "The body is not one JSON value in UTF-8 (RFC 8259): " +
			"it ends or is wrong at byte %d."
		return New(Malformed, fmt.Sprintf(detail, syntaxErr.ByteOffset))
	}
	semanticErr, ok := errors.AsType[*json.SemanticError](err)
	if !ok {
		return New(Malformed, schemaMismatchDetail)
	}
	ruleErr, isRuleErr := errors.AsType[RuleError](err)
	pointer := semanticErr.JSONPointer
	switch {
	case isRuleErr:
		return malformedField(pointer, string(ruleErr))
	case errors.Is(err, json.ErrUnknownName):
		return malformedField(pointer, "is not known")
	case errors.Is(err, strconv.ErrRange):
		field := FieldError{Pointer: PointerFragment(pointer), Detail: "is out of range"}
		return New(Invalid, "A number is out of range.", field)
	case semanticErr.GoType != nil && semanticErr.GoType.Kind() == reflect.String:
		return malformedField(pointer, "must be a string")
	case semanticErr.GoType != nil && semanticErr.GoType.Kind() == reflect.Int64:
		return malformedField(pointer, "must be an integer, written without fraction and exponent")
	default:
		return malformedField(pointer, "is of the wrong type")
	}
}

const schemaMismatchDetail = "The body is JSON, but not what this request needs."

func malformedField(pointer jsontext.Pointer, detail string) *Problem {
	return New(Malformed, schemaMismatchDetail, FieldError{Pointer: PointerFragment(pointer), Detail: detail})
}

// PointerFragment writes a JSON Pointer as a URI fragment (RFC 6901 §6). A long one is cut off, because
// clients choose the names in it.
func PointerFragment(pointer jsontext.Pointer) string {
	const maxLength = 80
	text := string(pointer)
	if len(text) > maxLength {
		text = strings.ToValidUTF8(text[:maxLength], "")
	}
	return "#" + (&url.URL{Fragment: text}).EscapedFragment()
}
