package httpapi

import "regexp"

// noResponseReasons maps the error texts of Go's net, net/http and crypto/tls packages to the
// values of AttemptView.NoResponse. An attempt stores only that text, which clients may not see.
// The first match counts.
var noResponseReasons = []struct {
	reason  string
	pattern *regexp.Regexp
}{
	{"name_not_resolved", regexp.MustCompile(`no such host|\blookup `)},
	{"certificate", regexp.MustCompile(`x509: |failed to verify certificate`)},
	{"connection_refused", regexp.MustCompile(`connection refused`)},
	{"timeout", regexp.MustCompile(`timeout|timed out|deadline exceeded`)},
	{"tls", regexp.MustCompile(`tls: `)},
	{"connection_dropped", regexp.MustCompile(
		`EOF|connection reset|broken pipe|connection lost|closed|GOAWAY|stream error`)},
}

// noResponseReason says why a webhook got no response, given the cause of its attempt. It returns
// "" if the cause is of another kind, or is no longer stored.
func noResponseReason(cause string) string {
	for _, r := range noResponseReasons {
		if cause != "" && r.pattern.MatchString(cause) {
			return r.reason
		}
	}
	return ""
}
