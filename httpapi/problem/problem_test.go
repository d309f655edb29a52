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

func TestWriteEncodesProblem(t *testing.T) {
	for _, test := range []struct {
		problem               *Problem
		status                int
		retryAfter, body, err string
	}{
		{New(NotFound, "There is no such path."), 404, "",
			`{"type":"/problems/not_found","title":"Not found","status":404,"detail":"There is no such path.",` +
				`"instance":"id","code":"not_found"}`,
			"There is no such path. (not_found)"},
		{New(Invalid, "Some fields are invalid.", FieldError{Pointer: "#/to", Detail: "is required"},
			FieldError{Parameter: "limit", Detail: "is out of range"}), 422, "",
			`{"type":"/problems/invalid","title":"Validation failed","status":422,` +
				`"detail":"Some fields are invalid.","instance":"id","code":"invalid",` +
				`"errors":[{"pointer":"#/to","detail":"is required"},{"parameter":"limit",` +
				`"detail":"is out of range"}]}`,
			"Some fields are invalid: to is required; limit is out of range (invalid)"},
		// Retry-After is rounded up.
		{&Problem{Code: BurstLimited, RetryAfter: time.Second + time.Millisecond}, 429, "2",
			`{"type":"/problems/burst_limited","title":"Burst limit exceeded","status":429,"instance":"id",` +
				`"code":"burst_limited",` +
				`"violated-policies":["burst"],"retry_after_seconds":2}`,
			" (burst_limited)"},
		{Internal(errors.New("dial 10.0.0.1")), 503, "5", // the internal error's text must not reach the client
			`{"type":"/problems/unavailable","title":"Service unavailable","status":503,` +
				`"detail":"A component of the server is temporarily unavailable.",` +
				`"instance":"id","code":"unavailable","retry_after_seconds":5}`,
			"unavailable: dial 10.0.0.1"},
	} {
		rec := httptest.NewRecorder()
		test.problem.Write(rec, "id")
		if h := rec.Header(); rec.Code != test.status || h.Get("Content-Type") != ContentType ||
			h.Get("Retry-After") != test.retryAfter || rec.Body.String() != test.body {
			t.Errorf("got %d %v %s\nwant %d %s", rec.Code, h, rec.Body, test.status, test.body)
		}
		if got := test.problem.Error(); got != test.err {
			t.Errorf("got %q, want %q", got, test.err)
		}
	}
}

func TestFromJSONErrorLocatesMistake(t *testing.T) {
	for body, want := range map[string]string{
		`{"s":"x"`: "The body is not a single JSON value in UTF-8 (RFC 8259): it is truncated or invalid at " +
			"byte 8. (malformed)",
		`{"s":"x"} 1`: "The body is not a single JSON value in UTF-8 (RFC 8259): it is truncated or invalid at " +
			"byte 10. (malformed)",
		`{"s":"","s":""}`: "The JSON body does not match the schema of this request: s occurs more than " +
			"once (malformed)",
		`{"a/b":1}`: "The JSON body does not match the schema of this request: a~1b is not a known " +
			"field (malformed)",
		`{"s":1}`: "The JSON body does not match the schema of this request: s must be a string (malformed)",
		`{"n":1.5}`: "The JSON body does not match the schema of this request: n must be an integer without a " +
			"fraction or exponent (malformed)",
		`{"n":1e999}`: "The JSON body does not match the schema of this request: n must be an integer without a " +
			"fraction or exponent (malformed)",
		`[]`: "The JSON body does not match the schema of this request: # must be an object (malformed)",
	} {
		var dst struct {
			S string `json:"s"`
			N int64  `json:"n"`
		}
		if err := json.Unmarshal([]byte(body), &dst, json.RejectUnknownMembers(true)); err == nil {
			t.Errorf("%s: got no error", body)
		} else if got := FromJSONError(err).Error(); got != want {
			t.Errorf("%s: got %q, want %q", body, got, want)
		}
	}
}

func TestCatchPanicConvertsPanicToProblem(t *testing.T) {
	errFromHandler := errors.New("no")
	if err := CatchPanic(func(err error) error { return err }, errFromHandler); err != errFromHandler {
		t.Errorf("got %v", err)
	}
	var p *Problem
	if err := CatchPanic(func(v string) error { panic(v) }, "oh"); !errors.As(err, &p) || p.Code != Unavailable ||
		!p.CloseConn || p.Cause == nil {
		t.Errorf("got %+v", p)
	}
	defer func() {
		if v := recover(); v != http.ErrAbortHandler {
			t.Errorf("got panic %v, want http.ErrAbortHandler to propagate", v)
		}
	}()
	_ = CatchPanic(func(v error) error { panic(v) }, http.ErrAbortHandler)
}

func TestClientSuppliedRequestIDIsKeptOnlyIfValid(t *testing.T) {
	for clientID, wantKept := range map[string]bool{
		"abc-1": true, "": false, "a b": false, "a\x7f": false, "ü": false, string(make([]byte, 129)): false,
	} {
		if got := RequestID(http.Header{HeaderRequestID: {clientID}}); (got == clientID) != wantKept || got == "" {
			t.Errorf("%q: got %q", clientID, got)
		}
	}
}

func TestProblemCodesAreDocumented(t *testing.T) {
	document, err := os.ReadFile("../openapi.yaml")
	if err != nil {
		t.Fatal(err)
	}
	for _, info := range codeCatalog {
		if isDocumented := regexp.MustCompile(`\b` + string(info.code) + `\b`).
			Match(document); isDocumented != (info.adviceText != "") {
			t.Errorf("%s: listed in openapi.yaml: %v, has a help page: %v; want both or neither",
				info.code, isDocumented, info.adviceText != "")
		}
	}
}

func TestAppendJSONEncodesEveryMemberWithoutAllocating(t *testing.T) {
	p := New(RateLimited, "A \"<b>\"\n\xff.",
		FieldError{Pointer: "#/to", Detail: "a"}, FieldError{Parameter: "limit", Detail: "b"},
	).WithRetryAfter(time.Millisecond)
	want := `{"type":"/problems/rate_limited","title":"` + lookupCodeInfo(p.Code).title +
		`","status":429,"detail":"A \"<b>\"\n` + "\ufffd" + `.","instance":"r1",` +
		`"code":"rate_limited",` +
		`"errors":[{"pointer":"#/to","detail":"a"},{"parameter":"limit","detail":"b"}],` +
		`"violated-policies":["minute"],"retry_after_seconds":1}`
	got := p.AppendJSON(nil, "r1")
	if string(got) != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
	p.Detail = "Valid UTF-8."
	if n := testing.AllocsPerRun(10, func() { got = p.AppendJSON(got[:0], "r1") }); n != 0 {
		t.Errorf("got %v allocations, want none", n)
	}
}
