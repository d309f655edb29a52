package httpapi

import (
	"cmp"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"

	"forebay/appliance/test/testenv/sim"
)

var (
	defaultKeywordPattern = regexp.MustCompile(`(?m)(^ +|[{,] *)default: `)
	proseDefaultPattern   = regexp.MustCompile("Defaults to `([^`]+)`")
	randomTextPattern     = regexp.MustCompile(`[0-9a-f-]{36}|"next_cursor":"[^"]*"|whsec_[^"]*`)
)

// Omitting an input has the same effect as sending its documented default. Another value must have
// a different effect, which proves that the comparison could fail.
func TestDefaultsMatchOpenAPI(t *testing.T) {
	checked := map[*openapi3.Schema]bool{}
	for _, rt := range newFixture(t).routes() {
		check := func(name string, schema *openapi3.Schema, set func(*routeSample, string, any)) {
			value := schema.Default
			if match := proseDefaultPattern.FindStringSubmatch(schema.Description); match != nil {
				value = match[1]
			}
			if value == nil {
				return
			}
			checked[schema] = true
			other := otherValidValue(schema, value)
			omitted := effectOf(t, rt, func(*routeSample) {})
			got := effectOf(t, rt, func(s *routeSample) { set(s, name, value) })
			if got != omitted {
				t.Errorf("%s: %s does not default to %v:\nomitted: %.500s\nsent: %.500s",
					routeName(rt), name, value, omitted, got)
			}
			if effectOf(t, rt, func(s *routeSample) { set(s, name, other) }) == omitted {
				t.Errorf("%s: setting %s to %v changes nothing", routeName(rt), name, other)
			}
		}
		op, parameters := operationInOpenAPI(t, rt)
		for _, p := range parameters {
			check(p.Value.Name, p.Value.Schema.Value, setQueryParameter)
		}
		if op.RequestBody != nil && op.RequestBody.Value.Content[mediaTypeJSON] != nil {
			body := op.RequestBody.Value.Content[mediaTypeJSON].Schema.Value
			for name, field := range body.Properties {
				check(name, field.Value, setBodyField)
			}
		}
	}
	documented := len(defaultKeywordPattern.FindAll(openAPIDocument, -1)) +
		len(proseDefaultPattern.FindAll(openAPIDocument, -1))
	if len(checked) != documented {
		t.Errorf("openapi.yaml has %d defaults, but this test found %d", documented, len(checked))
	}
}

// effectOf describes the response to a route's sample request and the messages that the request
// submits. Each call has its own virtual clock, so equal requests give equal times.
func effectOf(t *testing.T, rt *route, change func(*routeSample)) (effect string) {
	sim.Run(t, func(t *testing.T) {
		s := newRouteSample(t, rt)
		change(s)
		rec := s.send("X-Request-Id", "same")
		if rec.Code >= 300 {
			t.Errorf("%s?%s %s: got %d %s", routeName(rt), s.query, s.body, rec.Code, rec.Body)
		}
		effect = rec.Body.String()
		for _, r := range s.wal.allRecords()[sampleRecordCount:] {
			effect += fmt.Sprintln(r.Type, r.Priority, r.TTL, r.Body)
		}
	})
	return randomTextPattern.ReplaceAllString(effect, "")
}

func setQueryParameter(s *routeSample, name string, value any) {
	s.query += fmt.Sprintf("&%s=%v", name, value)
}

func setBodyField(s *routeSample, name string, value any) {
	var fields map[string]any
	if err := json.Unmarshal([]byte(cmp.Or(s.body, "{}")), &fields); err != nil {
		s.t.Fatal(err)
	}
	fields[name] = value
	text, _ := json.Marshal(fields) // cannot fail, because all values come from JSON
	s.body = string(text)
}

func otherValidValue(schema *openapi3.Schema, value any) any {
	if len(schema.AnyOf) > 0 {
		schema = schema.AnyOf[0].Value
	}
	if i := slices.IndexFunc(schema.Enum, func(v any) bool { return v != value }); i >= 0 {
		return schema.Enum[i]
	}
	switch v := value.(type) {
	case bool:
		return !v
	case float64:
		return v + 1
	}
	return fmt.Sprint(value, "x")
}
