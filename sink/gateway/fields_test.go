package gateway

import (
	"strings"
	"testing"
)

func TestFieldsAsJSONAcceptsQueryFormAndJSON(t *testing.T) {
	const form, rejected = "application/x-www-form-urlencoded; charset=utf-8", ""
	for _, c := range []struct{ query, contentType, body, want string }{
		{"", "", "", `{}`},
		{"b=x+y;z&a=%2B1&a=2&&c", "", "", `{"a":"+1","b":"x y;z","c":""}`},
		{"a=1", "application/json", "", `{"a":"1"}`},
		{"a=query&b=2", form, "a=form\n", `{"a":"form","b":"2"}`},
		{"", form, "a%00=%FFx%00&a%FF=2", "{\"a\uFFFD\":\"\uFFFDx\uFFFD\"}"},
		{"b=2", "application/json", ` {"a": [1.50, {"b": null}]} `, `{"a":[1.50,{"b":null}]}`},
		{"", "text/plain", "{\"a\":\"\xff\\u0000\\ud800\"}", "{\"a\":\"\uFFFD\uFFFD\uFFFD\"}"},
		{"a=%zz", "", "", rejected},
		{strings.Repeat("a&", maxFieldTokens), "", "", rejected},
		{"", "text/xml", "<a/>", rejected},
		{"", "application/json", `[{"a":1}]`, rejected},
		{"", "application/json", `{"a":1`, rejected},
		{"", "application/json", `{"a":1}{}`, rejected},
		{"", "application/json", `{"a":1,"a":2}`, rejected},
		{"", "application/json", `{"a":[` + strings.Repeat("1,", maxFieldTokens) + `1]}`, rejected},
		{"", "application/json", strings.Repeat(`{"a":`, 40) + "1" + strings.Repeat("}", 40), rejected},
	} {
		got, err := FieldsAsJSON(c.query, c.contentType, []byte(c.body))
		if string(got) != c.want || (err != nil) != (c.want == rejected) {
			t.Errorf("query %.40q, body %.40q: got %s, %v; want %s", c.query, c.body, got, err, c.want)
		}
	}
}
