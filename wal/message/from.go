package message

import (
	"net/mail"
	"strings"
)

// ParseFrom parses the "from" field of an email, such as "Ann via Shop <shop@example.org>". In the
// result, the domain is lowercase ASCII.
//
// The local part must be plain ASCII, so that the recipient sees the address that was authorized.
// Some mail clients decode an RFC 2047 encoded word in a local part, and display another address.
func ParseFrom(text string) (from mail.Address, problem string) {
	name, address, problem := SplitDisplayName(text)
	if problem != "" {
		return from, problem
	}
	address, utf8Local, problem := ParseEmail(address)
	if utf8Local || strings.Contains(address, "=?") {
		return from, "must have only unencoded ASCII characters before the @"
	}
	return mail.Address{Name: name, Address: address}, problem
}

// NormalizeAllowedFrom returns the canonical form of an entry in an allowed_from list. It returns
// "" unless the entry is an email address without a display name, or a domain.
func NormalizeAllowedFrom(entry string) string {
	if !strings.Contains(entry, "@") {
		return strings.TrimPrefix(NormalizeAllowedFrom("a@"+entry), "a@")
	}
	address, utf8Local, _ := ParseEmail(entry)
	// "*@example.org" is a valid address, but whoever writes it expects a wildcard.
	if utf8Local || strings.Contains(address, "*") {
		return ""
	}
	return strings.ToLower(address)
}

// MatchesAllowedFrom reports whether an entry in an allowed_from list covers an address that
// ParseFrom has returned. A domain does not cover its subdomains, which may have other owners.
func MatchesAllowedFrom(entry, address string) bool {
	entry = NormalizeAllowedFrom(entry)
	_, domain, _ := strings.Cut(address, "@")
	return entry != "" && (entry == domain || entry == strings.ToLower(address))
}
