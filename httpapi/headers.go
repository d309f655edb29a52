package httpapi

import (
	"cmp"
	"errors"
	"mime"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"time"

	"forebay/httpapi/problem"
)

const (
	mediaTypeJSON   = "application/json"
	mediaTypeNDJSON = "application/x-ndjson"

	mediaTypePlainText = "text/plain; charset=utf-8"

	unauthenticatedDetail = "Send a valid API key as Authorization: Bearer KEY."

	maxIdempotencyKeyLength = 255
)

const mediaTypeCSV = "text/csv"

// The names of headers in canonical form: indexing the map with them is faster than Header.Get,
// which makes names canonical.
const (
	headerAuthorization  = "Authorization"
	headerContentType    = "Content-Type"
	headerAccept         = "Accept"
	headerPrefer         = "Prefer"
	headerTraceParent    = "Traceparent"
	headerIdempotencyKey = "Idempotency-Key"
	headerLastEventID    = "Last-Event-Id"
	headerAccount        = "Forebay-Account"
	headerPlan           = "Forebay-Plan"
)

// singletonHeaders are the fields that may be there only once. If there were two, a proxy might go by the
// other one.
var singletonHeaders = [...]string{
	headerAuthorization, headerContentType, headerIdempotencyKey, headerLastEventID,
	headerHubSignature, headerAccount, headerPlan,
}

// checkAmbiguousHeaders refuses a request that can be understood in two ways, or that names no host (RFC
// 9112 §3.2). Plain requests are never like that (see package wire).
func checkAmbiguousHeaders(r *http.Request) *problem.Problem {
	for _, name := range singletonHeaders {
		if len(r.Header[name]) > 1 {
			return problem.New(problem.Malformed, "Send one "+name+".")
		}
	}
	if r.Host == "" && r.ProtoAtLeast(1, 1) {
		return problem.New(problem.Malformed, "Host is empty.")
	}
	return nil
}

// BearerToken returns the key or token in the Authorization header, if there is one.
func BearerToken(h http.Header) string {
	v := h.Get(headerAuthorization)
	const scheme = "Bearer "
	if len(v) <= len(scheme) || !strings.EqualFold(v[:len(scheme)], scheme) {
		return ""
	}
	return strings.TrimLeft(v[len(scheme):], " ")
}

// ParseIdempotencyKey reads the Idempotency-Key header, if there is one: 1 to 255 printable ASCII
// characters, bare or quoted (RFC 8941 §3.3.3). Both ways name the same key.
func ParseIdempotencyKey(h http.Header) (string, *problem.Problem) {
	values := h[headerIdempotencyKey]
	if len(values) == 0 {
		return "", nil
	}
	key, ok := values[0], true
	if strings.HasPrefix(key, `"`) {
		var err error
		key, err = strconv.Unquote(key) // accepts more escapes than RFC 8941, which does no harm
		ok = err == nil
	}
	unprintable := func(c rune) bool { return c < ' ' || c >= 0x7f }
	validLength := key != "" && len(key) <= maxIdempotencyKeyLength
	if !ok || !validLength || strings.ContainsFunc(key, unprintable) {
		const detail = "An Idempotency-Key is 1 to 255 printable ASCII characters, bare or quoted."
		return "", problem.New(problem.Malformed, detail)
	}
	return key, nil
}

// traceParentPattern is a traceparent (Trace Context §3.2) of version 00: trace, parent, flags.
var traceParentPattern = regexp.MustCompile(`^00-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}$`)

// parseTraceParent returns the W3C traceparent of a request. If it is not valid, or there are several,
// it is ignored (Trace Context §3.2.2.2).
func parseTraceParent(h http.Header) string {
	v := h[headerTraceParent]
	isZero := func(id string) bool { return strings.Trim(id, "0") == "" }
	if len(v) != 1 || !traceParentPattern.MatchString(v[0]) || isZero(v[0][3:35]) || isZero(v[0][36:52]) {
		return ""
	}
	return v[0]
}

// The preferences that are known (RFC 7240 §4).
const (
	preferWait         = "wait"
	preferRespondAsync = "respond-async"
)

// findPreference returns the value of a preference. If it is there several times, the first one counts.
func findPreference(h http.Header, wanted string) (value string, found bool) {
	for pref := range strings.SplitSeq(strings.Join(h[headerPrefer], ","), ",") {
		pref, _, _ = strings.Cut(pref, ";")
		name, arg, _ := strings.Cut(pref, "=")
		if strings.EqualFold(strings.TrimSpace(name), wanted) {
			return strings.Trim(strings.TrimSpace(arg), `"`), true
		}
	}
	return "", false
}

// preferredWait reads Prefer: wait=N, up to maxWait. A broken value is ignored, as the RFC demands.
func preferredWait(h http.Header) time.Duration {
	value, found := findPreference(h, preferWait)
	if !found {
		return 0
	}
	n, err := strconv.ParseUint(value, 10, 64)
	if err != nil && !errors.Is(err, strconv.ErrRange) {
		return 0
	}
	return time.Duration(min(n, uint64(maxPreferWait/time.Second))) * time.Second
}

// checkContentType refuses a body that is of another type, not in UTF-8, or compressed.
func checkContentType(h http.Header, want string) *problem.Problem {
	if v := h.Get(headerContentType); v != want {
		mediaType, params, err := mime.ParseMediaType(v)
		utf8 := strings.EqualFold(cmp.Or(params["charset"], "utf-8"), "utf-8")
		if err != nil || mediaType != want || !utf8 {
			return problem.New(problem.UnsupportedMediaType, "Send Content-Type: "+want+".")
		}
	}
	for _, enc := range h["Content-Encoding"] {
		if enc != "" && !strings.EqualFold(enc, "identity") {
			const detail = "Send the body without Content-Encoding."
			return problem.New(problem.UnsupportedMediaType, detail)
		}
	}
	return nil
}

// checkAccept refuses a request whose Accept excludes the type of the answer.
func checkAccept(h http.Header, offer string) *problem.Problem {
	values := h[headerAccept]
	isCommonValue := len(values) == 1 && (values[0] == "*/*" || values[0] == offer || values[0] == "")
	if len(values) == 0 || isCommonValue {
		return nil
	}
	if !acceptsMediaType(values, offer) {
		return problem.New(problem.NotAcceptable, "The answer is "+offer+".")
	}
	return nil
}

// acceptsMediaType reports whether Accept allows a type. The most specific range decides (RFC 9110 §12.5.1).
func acceptsMediaType(values []string, offer string) bool {
	ranges := map[string]bool{}
	for r := range strings.SplitSeq(strings.Join(values, ","), ",") {
		if mediaType, params, err := mime.ParseMediaType(r); err == nil {
			q, err := strconv.ParseFloat(params["q"], 64)
			ranges[mediaType] = err != nil || q > 0
		}
	}
	mainType, _, _ := strings.Cut(offer, "/")
	for _, r := range []string{offer, mainType + "/*", "*/*"} {
		if accepted, listed := ranges[r]; listed {
			return accepted
		}
	}
	return false
}

// prefersCSV reports whether Accept names CSV but not JSON, or excludes JSON.
func prefersCSV(accept []string) bool {
	mentions := func(mediaType string) bool { return strings.Contains(strings.Join(accept, ","), mediaType) }
	mentionsOnlyCSV := mentions(mediaTypeCSV) && !mentions(mediaTypeJSON)
	return acceptsMediaType(accept, mediaTypeCSV) && (mentionsOnlyCSV || !acceptsMediaType(accept, mediaTypeJSON))
}
