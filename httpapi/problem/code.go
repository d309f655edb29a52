package problem

import (
	"fmt"
	"strings"
)

// Code identifies a kind of problem. The constants below are the only codes. Their values are part
// of the API and never change.
type Code string

// Codes that clients of the public API can receive. They are also listed in openapi.yaml.
const (
	Malformed            Code = "malformed"
	Unauthenticated      Code = "unauthenticated"
	Suspended            Code = "suspended"
	Forbidden            Code = "forbidden"
	NotFound             Code = "not_found"
	MethodNotAllowed     Code = "method_not_allowed"
	NotAcceptable        Code = "not_acceptable"
	RequestTimeout       Code = "request_timeout"
	NotCancelable        Code = "not_cancelable"
	NotResendable        Code = "not_resendable"
	InProgress           Code = "in_progress"
	TooLarge             Code = "too_large"
	UnsupportedMediaType Code = "unsupported_media_type"
	Invalid              Code = "invalid"
	IdempotencyMismatch  Code = "idempotency_mismatch"
	HeadersTooLarge      Code = "headers_too_large"
	RateLimited          Code = "rate_limited"
	BurstLimited         Code = "burst_limited"
	TooManyConcurrent    Code = "too_many_concurrent"
	Overloaded           Code = "overloaded"
	StorageFull          Code = "storage_full"
	ClusterFull          Code = "cluster_full"
	Draining             Code = "draining"
	Unavailable          Code = "unavailable"

	// ClientGone means that the client disconnected before the response was sent. Like status 499
	// in nginx, it appears only in metrics and logs.
	ClientGone Code = "client_gone"
)

// Codes that only the admin API returns.
const (
	Exists          Code = "exists"
	InUse           Code = "in_use"
	TooMany         Code = "too_many"
	UnknownPlan     Code = "unknown_tier"
	UnknownOutcome  Code = "unknown_outcome"
	MessagesWaiting Code = "messages_waiting"
	Outdated        Code = "outdated"

	// ConfirmationRequired means that the operation can lose or repeat messages, and that nothing
	// was changed. The problem's detail describes the consequences.
	ConfirmationRequired Code = "confirmation_required"

	// Unexpected is never sent by the server. The admin API client returns this code when it gets a
	// response that does not come from Forebay.
	Unexpected Code = "unexpected"
)

// codeInfo holds the properties that all problems with the same code share.
type codeInfo struct {
	code            Code
	status          int
	rateLimitPolicy string // the name that the RateLimit headers use for the exceeded limit
	title           string
	// adviceText is served at /problems/CODE. It is empty unless the code belongs to the public
	// API.
	adviceText string
}

// codeCatalog is the parsed form of problems.txt and is read-only. Blank lines separate the entries
// of that file. Each entry has a line "STATUS CODE [POLICY]", a title, and optionally advice.
var codeCatalog = func() (codeInfos []codeInfo) {
	for section := range strings.SplitSeq(strings.TrimSpace(problemCatalogText), "\n\n") {
		var info codeInfo
		firstLine, text, _ := strings.Cut(section, "\n")
		// Sscan returns an error if the line lacks the POLICY field. That field is optional, so
		// ignore the error.
		_, _ = fmt.Sscan(firstLine, &info.status, &info.code, &info.rateLimitPolicy)
		info.title, info.adviceText, _ = strings.Cut(text, "\n")
		codeInfos = append(codeInfos, info)
	}
	return codeInfos
}()

// Names of rate limit policies, as they appear in the RateLimit headers and in the
// "violated-policies" member of an error response.
const (
	PolicyMinute     = "minute"
	PolicyBurst      = "burst"
	PolicyConcurrent = "concurrent"
)

// lookupCodeInfo returns the catalog entry for code, or the entry for Unavailable if code is
// unknown.
func lookupCodeInfo(code Code) codeInfo {
	for _, info := range codeCatalog {
		if info.code == code {
			return info
		}
	}
	return lookupCodeInfo(Unavailable)
}

// Status returns the HTTP status for the code, or 503 if the code is unknown.
func (c Code) Status() int { return lookupCodeInfo(c).status }

// PublicCodes returns the codes that clients of the public API can receive.
func PublicCodes() (codes []Code) {
	for _, info := range codeCatalog {
		if info.adviceText != "" {
			codes = append(codes, info.code)
		}
	}
	return codes
}

// HelpText returns the plain text page that is served at /problems/CODE, or "" if code is not one
// of PublicCodes.
func HelpText(code Code) string {
	info := lookupCodeInfo(code)
	if info.code != code || info.adviceText == "" {
		return ""
	}
	return fmt.Sprintf("%d %s\n\n%s\n%s\n", info.status, info.code, info.title, info.adviceText)
}
