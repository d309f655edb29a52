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

// Rule is the error of an unmarshaler whose text clients may read.
type Rule string

func (r Rule) Error() string { return string(r) }

// FromJSON is the answer to a body that json.Unmarshal refuses with err. It does not quote err,
// whose text is about Go.
func FromJSON(err error) *Problem {
	if syntactic, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		if errors.Is(err, jsontext.ErrDuplicateName) {
			return unreadable(syntactic.JSONPointer, "occurs twice")
		}
		const detail = "The body is not one JSON value in UTF-8 (RFC 8259): " +
			"it ends or is wrong at byte %d."
		return New(Malformed, fmt.Sprintf(detail, syntactic.ByteOffset))
	}
	semantic, ok := errors.AsType[*json.SemanticError](err)
	if !ok {
		return New(Malformed, wrongJSON)
	}
	rule, ruled := errors.AsType[Rule](err)
	at := semantic.JSONPointer
	switch {
	case ruled:
		return unreadable(at, string(rule))
	case errors.Is(err, json.ErrUnknownName):
		return unreadable(at, "is not known")
	case errors.Is(err, strconv.ErrRange):
		field := Field{Pointer: Pointer(at), Detail: "is out of range"}
		return New(Invalid, "A number is out of range.", field)
	case semantic.GoType != nil && semantic.GoType.Kind() == reflect.String:
		return unreadable(at, "must be a string")
	case semantic.GoType != nil && semantic.GoType.Kind() == reflect.Int64:
		return unreadable(at, "must be an integer, written without fraction and exponent")
	default:
		return unreadable(at, "is of the wrong type")
	}
}

const wrongJSON = "The body is JSON, but not what this request needs."

func unreadable(at jsontext.Pointer, detail string) *Problem {
	return New(Malformed, wrongJSON, Field{Pointer: Pointer(at), Detail: detail})
}

// Pointer writes a JSON Pointer as a URI fragment (RFC 6901 §6). A long one is cut off, because
// clients choose the names in it.
func Pointer(at jsontext.Pointer) string {
	const longest = 80
	text := string(at)
	if len(text) > longest {
		text = strings.ToValidUTF8(text[:longest], "")
	}
	return "#" + (&url.URL{Fragment: text}).EscapedFragment()
}
