package problem

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
)

func TestWrite(t *testing.T) {
	for _, test := range []struct {
		problem          *Problem
		status           int
		retry, body, err string
	}{
		{New(NotFound, "There is no such path."), 404, "",
			`{"type":"/problems/not_found","title":"Not found","status":404,"detail":"There is no such path.","instance":"id","code":"not_found"}`,
			"There is no such path. (not_found)"},
		{New(Invalid, "Rules are broken.", FieldError{Pointer: "#/to", Detail: "is required"}, FieldError{Parameter: "limit", Detail: "is out of range"}), 422, "",
			`{"type":"/problems/invalid","title":"A field breaks its rule","status":422,"detail":"Rules are broken.","instance":"id","code":"invalid",` +
				`"errors":[{"pointer":"#/to","detail":"is required"},{"parameter":"limit","detail":"is out of range"}]}`,
			"Rules are broken: to is required; limit is out of range (invalid)"},
		{&Problem{Code: BurstLimited, RetryAfter: time.Second + time.Millisecond}, 429, "2", // a client that waits so long is not early
			`{"type":"/problems/burst_limited","title":"Too many messages at once","status":429,"instance":"id","code":"burst_limited",` +
				`"violated-policies":["burst"],"retry_after_seconds":2}`,
			" (burst_limited)"},
		{Internal(errors.New("dial 10.0.0.1")), 503, "5", // of which the client is told nothing
			`{"type":"/problems/unavailable","title":"Unavailable","status":503,"detail":"A part of the appliance does not work at the moment.",` +
				`"instance":"id","code":"unavailable","retry_after_seconds":5}`,
			"unavailable: dial 10.0.0.1"},
	} {
		rec := httptest.NewRecorder()
		test.problem.Write(rec, "id")
		if h := rec.Header(); rec.Code != test.status || h.Get("Content-Type") != ContentType || h.Get("Retry-After") != test.retry || rec.Body.String() != test.body {
			t.Errorf("got %d %v %s\nwant %d %s", rec.Code, h, rec.Body, test.status, test.body)
		}
		if got := test.problem.Error(); got != test.err {
			t.Errorf("got %q, want %q", got, test.err)
		}
	}
}

func TestFromJSON(t *testing.T) {
	for body, want := range map[string]string{
		`{"s":"x"`:        "The body is not one JSON value in UTF-8 (RFC 8259): it ends or is wrong at byte 8. (malformed)",
		`{"s":"x"} 1`:     "The body is not one JSON value in UTF-8 (RFC 8259): it ends or is wrong at byte 10. (malformed)",
		`{"s":"","s":""}`: "The body is JSON, but not what this request needs: s occurs twice (malformed)",
		`{"a/b":1}`:       "The body is JSON, but not what this request needs: a~1b is not known (malformed)",
		`{"s":1}`:         "The body is JSON, but not what this request needs: s must be a string (malformed)",
		`{"n":1.5}`:       "The body is JSON, but not what this request needs: n must be an integer, written without fraction and exponent (malformed)",
		`{"n":1e999}`:     "The body is JSON, but not what this request needs: n must be an integer, written without fraction and exponent (malformed)",
		`[]`:              "The body is JSON, but not what this request needs: # is of the wrong type (malformed)",
	} {
		var into struct {
			S string `json:"s"`
			N int64  `json:"n"`
		}
		if err := json.Unmarshal([]byte(body), &into, json.RejectUnknownMembers(true)); err == nil {
			t.Errorf("%s is no error", body)
		} else if got := FromJSONError(err).Error(); got != want {
			t.Errorf("%s: got %q, want %q", body, got, want)
		}
	}
}

func TestContain(t *testing.T) {
	fails := errors.New("no")
	if err := CatchPanic(func(err error) error { return err }, fails); err != fails {
		t.Errorf("got %v", err)
	}
	var p *Problem
	if err := CatchPanic(func(v string) error { panic(v) }, "oh"); !errors.As(err, &p) || p.Code != Unavailable || !p.CloseConn || p.Cause == nil {
		t.Errorf("got %+v", p)
	}
	defer func() {
		if v := recover(); v != http.ErrAbortHandler {
			t.Errorf("got %v: an answer that must be cut off is", v)
		}
	}()
	_ = CatchPanic(func(v error) error { panic(v) }, http.ErrAbortHandler)
}

func TestRequestID(t *testing.T) {
	for given, kept := range map[string]bool{"abc-1": true, "": false, "a b": false, "a\x7f": false, "ü": false, string(make([]byte, 129)): false} {
		if got := RequestID(http.Header{HeaderRequestID: {given}}); (got == given) != kept || got == "" {
			t.Errorf("%q: got %q", given, got)
		}
	}
}

func TestCodesAreDocumented(t *testing.T) {
	document, err := os.ReadFile("../openapi.yaml")
	if err != nil {
		t.Fatal(err)
	}
	for _, k := range catalog {
		if documented := regexp.MustCompile(`\b` + string(k.code) + `\b`).Match(document); documented != (k.advice != "") {
			t.Errorf("%s is documented: %v; it has a page: %v", k.code, documented, k.advice != "")
		}
	}
}
