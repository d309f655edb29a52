package body

import (
	"strings"
	"testing"
)

func TestJSONLimitsAreExact(t *testing.T) {
	nested := func(depth int) string { return strings.Repeat("[", depth) + strings.Repeat("]", depth) }
	limits := JSONLimits{MaxValues: 4, VerbatimField: "raw"}
	for text, want := range map[string]string{
		`{"a":[1,{"b":",,[[{{"}]}`:                      "",
		`{"a":[1,{"b":2},3]}`:                           "#/a/2",
		`{"raw":[1,2,3,4,5,"\u0000"],"a":1}`:            "",
		`{"a":{"raw":[1,2,3]}}`:                         "#/a/raw/2",
		`{"a":"raw","b":[1,2,3]}`:                       "#/b/2",
		`{"raw":{"a":1,"a":"\ud83d"},"b":"\u0000"}`:     "#/b",
		`{"a":"\\u0000"}`:                               "",
		`{"\u0000":1}`:                                  "#/%00",
		`{"raw":` + nested(MaxJSONDepth-1) + `,"a":[]}`: "",
		`{"raw":` + nested(MaxJSONDepth) + `}`:          "#/raw",
		`Subject: not JSON,,,,,`:                        "",
	} {
		got := ""
		if p := limits.Check([]byte(text)); p != nil {
			got = p.Errors[0].Pointer
		}
		if got != want {
			t.Errorf("%.60s: rejected at %q, want %q", text, got, want)
		}
	}
}
