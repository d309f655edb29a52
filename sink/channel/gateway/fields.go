package gateway

import (
	"bytes"
	"errors"
	"io"
	"mime"
	"net/url"
	"slices"
	"strings"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
)

// Limits on a request from a provider. Twilio's largest requests have about 50 fields.
const (
	maxFieldTokens = 2000 // names, values and brackets
	maxFieldDepth  = 32
	// maxSplitBytes limits the result of splitBatch, which repeats the fields around the array.
	maxSplitBytes = 256 << 10
)

// The errors of FieldsAsJSON are logged, so they quote nothing from the request.
var (
	errTooManyFields   = errors.New("the request has too many fields, or nests them too deeply")
	errInvalidForm     = errors.New("the query or form is not URL-encoded")
	errInvalidJSON     = errors.New("the body is not one JSON object with unique names")
	errUnsupportedType = errors.New("the body is neither a form nor JSON")
)

// FieldsAsJSON returns the fields of a request from a provider as one compact JSON object, so that
// JSON pointers can address them. The result does not share memory with body.
//
// A body that is JSON must be an object, and the query is then ignored. Otherwise each field of the
// form and of the query becomes a string. The first value of a name counts, and the form comes
// before the query. Invalid UTF-8 and U+0000, which PostgreSQL cannot store, become U+FFFD. The
// result can therefore be several times as large as the request, whose body the caller must limit.
func FieldsAsJSON(query, contentType string, body []byte) ([]byte, error) {
	mediaType, _, _ := mime.ParseMediaType(contentType)
	body = bytes.TrimSpace(body)
	switch {
	case len(body) == 0:
		return formAsJSON(query)
	case body[0] == '{', strings.HasSuffix(mediaType, "json"):
		return cleanJSONObject(body)
	case mediaType == "", mediaType == "application/x-www-form-urlencoded":
		return formAsJSON(string(body), query)
	}
	return nil, errUnsupportedType
}

func formAsJSON(forms ...string) ([]byte, error) {
	fields := map[string]string{}
	count := 0
	for _, form := range forms {
		if count += 2 * (strings.Count(form, "&") + 1); count > maxFieldTokens {
			return nil, errTooManyFields
		}
		// Unlike url.ParseQuery, this loop accepts an unescaped semicolon.
		for field := range strings.SplitSeq(form, "&") {
			name, value, _ := strings.Cut(field, "=")
			name, nameErr := url.QueryUnescape(name)
			value, valueErr := url.QueryUnescape(value)
			if nameErr != nil || valueErr != nil {
				return nil, errInvalidForm
			}
			name = cleanText(name)
			if _, isRepeated := fields[name]; !isRepeated && name != "" {
				fields[name] = cleanText(value)
			}
		}
	}
	return json.Marshal(fields, json.Deterministic(true))
}

func cleanJSONObject(body []byte) ([]byte, error) {
	var out bytes.Buffer
	d := jsontext.NewDecoder(bytes.NewReader(body), jsontext.AllowInvalidUTF8(true))
	e := jsontext.NewEncoder(&out)
	if d.PeekKind() != '{' {
		return nil, errInvalidJSON
	}
	for count := 0; count == 0 || d.StackDepth() > 0; count++ {
		if count > maxFieldTokens || d.StackDepth() > maxFieldDepth {
			return nil, errTooManyFields
		}
		token, err := d.ReadToken()
		if err == nil && token.Kind() == '"' {
			token = jsontext.String(cleanText(token.String()))
		}
		if err != nil || e.WriteToken(token) != nil {
			return nil, errInvalidJSON
		}
	}
	if _, err := d.ReadToken(); !errors.Is(err, io.EOF) {
		return nil, errInvalidJSON
	}
	return bytes.TrimSpace(out.Bytes()), nil
}

func cleanText(text string) string {
	return strings.ReplaceAll(strings.ToValidUTF8(text, "\uFFFD"), "\x00", "\uFFFD")
}

// splitBatch returns the requests that a provider would have sent if it had put only one element
// in each array on the way to pointer. The segment for such an array is * or 0. The result has at
// least one request, and may share memory with fields.
func splitBatch(fields []byte, pointer string) ([][]byte, error) {
	requests, segments := [][]byte{fields}, strings.Split(pointer, "/")
	for i, segment := range segments {
		if segment != "*" && segment != "0" {
			continue
		}
		var split [][]byte
		size := 0
		for _, request := range requests {
			before, elements, after := cutArray(request, segments[:i])
			if len(elements) == 0 {
				split = append(split, request)
			}
			for _, element := range elements {
				size += len(before) + len(element) + len(after)
				if size > maxSplitBytes {
					return nil, errTooManyFields
				}
				split = append(split, slices.Concat(before, element, after))
			}
		}
		requests = split
	}
	return requests, nil
}

// cutArray returns the elements of the array at a pointer, if there is one, and the text around
// them.
func cutArray(fields []byte, segments []string) (before []byte, elements [][]byte, after []byte) {
	d := jsontext.NewDecoder(bytes.NewReader(fields))
	for isFound := false; !isFound; {
		token, err := d.ReadToken()
		if err != nil {
			return nil, nil, nil
		}
		isFound = token.Kind() == '[' && d.StackDepth() == len(segments) && isAtPointer(d, segments)
	}
	before = fields[:d.InputOffset()]
	for d.PeekKind() != ']' {
		element, err := d.ReadValue()
		if err != nil {
			return nil, nil, nil
		}
		elements = append(elements, element.Clone())
	}
	return before, elements, fields[d.InputOffset():]
}
