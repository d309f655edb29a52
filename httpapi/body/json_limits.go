package body

import (
	"bytes"
	"fmt"
	"strings"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

const (
	// MaxJSONDepth is how deeply the arrays and objects of any request body may be nested. Decoders
	// recurse, and a connection's goroutine keeps its grown stack.
	MaxJSONDepth = 128
	// MaxJSONValues is the JSONLimits.MaxValues of the requests that accounts send. A WhatsApp
	// carousel with ten cards has about 400 values.
	MaxJSONValues = 1000
	// minBytesPerObject is how large the objects of any body must be on average, not counting the
	// first MaxJSONValues. It matters for large reports and account imports.
	minBytesPerObject = 24
)

// JSONLimits bounds the memory that decoding a JSON body takes. The size of the body does not,
// because the three bytes "{}," decode to a whole struct.
type JSONLimits struct {
	// MaxValues limits the total number of array elements and object members.
	MaxValues int
	// VerbatimField names a top-level field whose value is never decoded. Only MaxJSONDepth applies
	// inside that value.
	VerbatimField string
	// AllowNUL permits the character U+0000, which PostgreSQL cannot store as text.
	AllowNUL bool
}

var escapedNUL = []byte(`\u0000`) // the only way to write U+0000 in JSON

// Check returns a 400 problem if data exceeds the limits. It leaves syntax errors to the caller's
// decoder, which cannot read further than Check does.
func (l JSONLimits) Check(data []byte) *problem.Problem {
	// Nearly every body has too little punctuation to exceed a limit, and need not be parsed twice.
	brackets := bytes.Count(data, []byte("[")) + bytes.Count(data, []byte("{"))
	checkNUL := !l.AllowNUL && bytes.Contains(data, escapedNUL)
	mayBeTooWide := brackets+bytes.Count(data, []byte(",")) > l.MaxValues
	if brackets <= MaxJSONDepth && !mayBeTooWide && !checkNUL {
		return nil
	}
	decoder := jsontext.NewDecoder(bytes.NewBuffer(data), message.PayloadJSONOptions)
	maxObjects := MaxJSONValues + len(data)/minBytesPerObject
	violation := l.findViolation(decoder, maxObjects, checkNUL)
	if violation == "" {
		return nil
	}
	pointer := decoder.StackPointer()
	// For excessive nesting, name the top-level field.
	for decoder.StackDepth() > MaxJSONDepth && pointer.Parent() != "" {
		pointer = pointer.Parent()
	}
	return problem.MalformedField(pointer, violation)
}

// findViolation reads one JSON value, and stops at the first token that exceeds a limit.
func (l JSONLimits) findViolation(d *jsontext.Decoder, maxObjects int, checkNUL bool) string {
	values, objects, isVerbatim := 0, 0, false
	for {
		depth := d.StackDepth()
		parent, index := d.StackIndex(depth)
		token, err := d.ReadToken()
		if err != nil || d.StackDepth() == 0 {
			return ""
		}
		isEnd := d.StackDepth() < depth
		isName := parent == '{' && index%2 == 0 && !isEnd
		isElement := parent == '[' && !isEnd
		if isName && depth == 1 {
			isVerbatim = l.VerbatimField != "" && token.String() == l.VerbatimField
		}
		if (isName || isElement) && !isVerbatim {
			values++
		}
		if token.Kind() == '{' && !isVerbatim {
			objects++
		}
		switch {
		case d.StackDepth() > MaxJSONDepth:
			return fmt.Sprintf("must not be nested more than %d levels deep", MaxJSONDepth)
		case values > l.MaxValues:
			return fmt.Sprintf("exceeds the body's limit of %d array elements and object members",
				l.MaxValues)
		case objects > maxObjects:
			return "is one of too many nearly empty objects"
		case checkNUL && !isVerbatim && strings.Contains(token.String(), "\x00"):
			return "must not contain the character U+0000"
		}
	}
}
