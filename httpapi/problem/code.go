package problem

import (
	"fmt"
	"strings"
)

// Code names a kind of problem. There are no others, and their names never change.
type Code string

// The codes that clients of the public API get. They are in openapi.yaml, too.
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
	Draining             Code = "draining"
	Unavailable          Code = "unavailable"

	// ClientGone is only counted, as nginx does with 499: the client has left before its answer.
	ClientGone Code = "client_gone"
)

// The codes that only operators get.
const (
	Exists          Code = "exists"
	InUse           Code = "in_use"
	TooMany         Code = "too_many"
	UnknownTier     Code = "unknown_tier"
	UnknownOutcome  Code = "unknown_outcome"
	MessagesWaiting Code = "messages_waiting"
	Outdated        Code = "outdated"

	// Unexpected is never sent: our own client uses it if the answer is not an appliance's.
	Unexpected Code = "unexpected"
)

// codeInfo is what all problems with the same code have in common.
type codeInfo struct {
	code   Code
	status int
	policy string // the name in RateLimit fields of the limit that was exceeded
	title  string
	advice string // is shown at /problems/CODE; only the codes of the public API have one
}

// catalog has the sections of problems.txt. It is never changed.
var catalog = func() (infos []codeInfo) {
	for section := range strings.SplitSeq(strings.TrimSpace(catalogText), "\n\n") {
		var info codeInfo
		firstLine, text, _ := strings.Cut(section, "\n")
		_, _ = fmt.Sscan(firstLine, &info.status, &info.code, &info.policy) // few have a policy
		info.title, info.advice, _ = strings.Cut(text, "\n")
		infos = append(infos, info)
	}
	return infos
}()

// The names of the limits in RateLimit fields and problems.
const (
	PolicyMinute     = "minute"
	PolicyBurst      = "burst"
	PolicyConcurrent = "concurrent"
)

func lookupCode(code Code) codeInfo {
	for _, info := range catalog {
		if info.code == code {
			return info
		}
	}
	return lookupCode(Unavailable)
}

func (c Code) Status() int { return lookupCode(c).status }

// PublicCodes returns the codes that clients of the public API get.
func PublicCodes() (codes []Code) {
	for _, info := range catalog {
		if info.advice != "" {
			codes = append(codes, info.code)
		}
	}
	return codes
}

// HelpText returns the text at /problems/CODE. It is empty if there is no such code.
func HelpText(code Code) string {
	info := lookupCode(code)
	if info.code != code || info.advice == "" {
		return ""
	}
	return fmt.Sprintf("%d %s\n\n%s\n%s\n", info.status, info.code, info.title, info.advice)
}
