package gateway

import (
	"bytes"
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

func TestBatchIsSplitIntoRequestsWithOneElement(t *testing.T) {
	const rejected = ""
	amplifying := `{"x":"` + strings.Repeat("x", 20<<10) + `","a":[` + strings.Repeat("1,", 999) + `1]}`
	for _, c := range []struct{ pointer, fields, want string }{
		{"/id", `{"id":1,"a":[1,2]}`, `{"id":1,"a":[1,2]}`},
		{"", `{"a":[1,2]}`, `{"a":[1,2]}`},
		{"/a/*", `{"b":[3,4],"a":[1,2],"n":2}`, `{"b":[3,4],"a":[1],"n":2} {"b":[3,4],"a":[2],"n":2}`},
		{"/a/0/id", `{"a":[{"id":1},null]}`, `{"a":[{"id":1}]} {"a":[null]}`},
		{"/a/*/*", `{"a":[[1,2],[],[3]]}`, `{"a":[[1]]} {"a":[[2]]} {"a":[[]]} {"a":[[3]]}`},
		{"/a/*", `{"a":[]}`, `{"a":[]}`},
		{"/a/*", `{"a":"[1,2]"}`, `{"a":"[1,2]"}`},
		{"/a/*", amplifying, rejected},
	} {
		requests, err := splitBatch([]byte(c.fields), c.pointer)
		got := string(bytes.Join(requests, []byte(" ")))
		if got != c.want || (err != nil) != (c.want == rejected) {
			t.Errorf("%s in %.60s: got %.99s, %v; want %s", c.pointer, c.fields, got, err, c.want)
		}
	}
}
