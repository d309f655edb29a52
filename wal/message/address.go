package message

import (
	"fmt"
	"net/mail"
	"net/netip"
	"net/url"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"golang.org/x/net/idna"
)

// The limits of e-mail addresses (RFC 5321 §4.5.3.1) and of host names, in octets.
const (
	maxLocalPartLen = 64
	maxPathLen      = 254 // 256 with the angle brackets
	maxHostLen      = 253
	maxLabelLen     = 63
)

// The functions of this file return a problem, such as "must be an e-mail address". It is empty if
// the address is right.

// TrimAddress drops spaces and invisible characters at the edges, which people copy along from web
// pages.
func TrimAddress(text string) string { return strings.TrimFunc(text, isInvisible) }

// isInvisible reports whether a character can't be seen: a space, a mark of direction, or one
// without a width.
func isInvisible(r rune) bool {
	if r < utf8.RuneSelf {
		return r == ' ' || r >= '\t' && r <= '\r'
	}
	const blankBraille = 0x2800
	return r == blankBraille || unicode.In(r, unicode.White_Space, unicode.Cf,
		unicode.Other_Default_Ignorable_Code_Point, unicode.Variation_Selector)
}

// checkNoInvisibleChars says which character can't be seen: to people, such an address looks right.
func checkNoInvisibleChars(text string) (problem string) {
	i := strings.IndexFunc(text, isInvisible)
	if i < 0 {
		return ""
	}
	r, _ := utf8.DecodeRuneInString(text[i:])
	if r == ' ' {
		return "must not contain spaces"
	}
	position := utf8.RuneCountInString(text[:i]) + 1
	return fmt.Sprintf("must not contain invisible characters; character %d is U+%04X", position, r)
}

// CheckPhone checks the shape of a phone number (E.164). No country code begins with 0: with a test
// key, a number that begins with +000 chooses the outcome.
func CheckPhone(text string) (problem string) {
	const rule = "must be a number in E.164: + and 7 to 15 digits"
	if problem := checkNoInvisibleChars(text); problem != "" {
		return problem
	}
	isTestNumber := strings.HasPrefix(text, "+000")
	minLen := len("+1234567")
	if isTestNumber {
		minLen = len("+0001")
	}
	if len(text) < minLen || len(text) > len("+123456789012345") || text[0] != '+' ||
		text[1] == '0' && !isTestNumber || strings.Trim(text[1:], "0123456789") != "" {
		return rule
	}
	return ""
}

// ParseEmail returns an e-mail address with its domain in ASCII (RFC 5890). utf8Local means that
// the part before the @ is not ASCII: then the relay must know SMTPUTF8 (RFC 6531).
//
// Dots may stand anywhere in the local part. Japanese providers have given out addresses such as
// a..b@ and a.@, which must be quoted in protocols: see PathOf. Nothing else that needs quotes is
// allowed: hardly anyone has it, and many forgeries do.
func ParseEmail(text string) (address string, utf8Local bool, problem string) {
	const rule = "must be an e-mail address, such as ann@example.org"
	if problem := checkNoInvisibleChars(text); problem != "" {
		return "", false, problem
	}
	at := max(strings.LastIndexByte(text, '@'), 0)
	local := text[:at]
	if len(local) > 2 && local[0] == '"' && local[at-1] == '"' {
		local = local[1 : at-1]
	}
	withoutDots := strings.ReplaceAll(local, ".", "") + text[at:]
	parsed, err := mail.ParseAddress(withoutDots)
	if err != nil || parsed.Address != withoutDots || len(local) > maxLocalPartLen {
		return "", false, rule
	}
	domain := asciiHost(text[at+1:])
	tooLong := len(local)+len("@")+len(domain) > maxPathLen
	if !strings.Contains(domain, ".") || strings.Contains(domain, "_") || tooLong {
		return "", false, rule
	}
	return local + "@" + domain, !isASCII(local), ""
}

// SMTPPath returns an address as SMTP and the headers of e-mails have it: in angle brackets, and
// quoted where it must be.
func SMTPPath(address string) string { return (&mail.Address{Address: address}).String() }

// asciiHost returns a host name as DNS knows it, in lower-case ASCII without a final dot. It is
// empty if there can't be such a host. Underscores are allowed: some resolvers know them.
func asciiHost(name string) string {
	if !isASCII(name) || strings.Contains(name, "xn--") {
		ascii, err := idna.Lookup.ToASCII(name)
		if err != nil {
			return ""
		}
		name = ascii
	}
	name = strings.TrimSuffix(strings.ToLower(name), ".")
	lastLabel := ""
	for label := range strings.SplitSeq(name, ".") {
		if label == "" || len(label) > maxLabelLen || label[0] == '-' || label[len(label)-1] == '-' ||
			strings.Trim(label, "abcdefghijklmnopqrstuvwxyz0123456789-_") != "" {
			return ""
		}
		lastLabel = label
	}
	numericTLD := strings.Trim(lastLabel, "0123456789") == "" // as no top-level domain is
	if len(name) > maxHostLen || numericTLD {
		return ""
	}
	return name
}

func isASCII(s string) bool {
	for i := range len(s) {
		if s[i] >= utf8.RuneSelf {
			return false
		}
	}
	return true
}

// ParseMailbox reads a sender as people type it: in a name without quotes, a comma doesn't begin
// the next address, and a parenthesis is no comment that may be dropped.
func ParseMailbox(text string) (*mail.Address, error) {
	parsed, err := mail.ParseAddress(text)
	withoutBracket, endsWithBracket := strings.CutSuffix(strings.TrimSpace(text), ">")
	name, address, hasName := strings.Cut(withoutBracket, "<")
	hasParenthesis := endsWithBracket && strings.Contains(name, "(") && !strings.ContainsAny(name, `"=`)
	if (err != nil || hasParenthesis) && hasName && strings.TrimFunc(name, unicode.IsPrint) == "" {
		if parsed, err = mail.ParseAddress(address); err == nil {
			parsed.Name = strings.Trim(strings.TrimSpace(name), `"`)
		}
	}
	return parsed, err
}

const maxDisplayNameLen = 200 // bytes of a name beside an address, which then fits into a line of a header

// SplitDisplayName separates a recipient such as "Ann Example <ann@example.org>" into its name and its
// address, which ParseEmail has yet to check. A text without angle brackets is all address.
func SplitDisplayName(text string) (name, address, problem string) {
	text = TrimAddress(text)
	bracket := strings.LastIndexByte(text, '<')
	if bracket < 0 || !strings.HasSuffix(text, ">") {
		return "", text, ""
	}
	rawName := text[:bracket]
	address = TrimAddress(text[bracket+1 : len(text)-1])
	// The real address stays out of this, as ParseEmail allows some that net/mail does not.
	parsed, err := ParseMailbox(rawName + "<a@example.org>")
	quoted := strings.HasPrefix(rawName, `"`)
	isList := !quoted && strings.Contains(rawName, "@") && strings.ContainsAny(rawName, ",;")
	if err != nil || isList {
		return "", address, "must be one recipient, such as Ann Example <ann@example.org>"
	}
	// A name may have been encoded (RFC 2047), even twice, so that only now it shows what it holds.
	name = parsed.Name
	if strings.ContainsFunc(name, unicode.IsControl) || strings.Contains(name, "=?") ||
		!utf8.ValidString(name) || len(name) > maxDisplayNameLen {
		const rule = "must have a name of one line and at most %d bytes"
		return "", address, fmt.Sprintf(rule, maxDisplayNameLen)
	}
	return strings.Join(strings.Fields(name), " "), address, ""
}

// StripDisplayName returns the e-mail address of a recipient with a name, and any other text as it is.
func StripDisplayName(text string) string {
	_, address, _ := SplitDisplayName(text)
	if NormalizeAddress(address) == "" {
		return text
	}
	return address
}

const MaxWebhookURLLen = 2048 // the length of an address that messages are posted to, in bytes

// ParseWebhookURL reads an address that messages are posted to, and returns it as it is sent: scheme
// and host in lower case, the host in ASCII (RFC 5890), escaped, without a fragment. So each
// address has one form, and none breaks a request line. Whether the host exists is found out later.
func ParseWebhookURL(text string, allowHTTP bool) (u *url.URL, problem string) {
	if len(text) > MaxWebhookURLLen {
		return nil, fmt.Sprintf("must have at most %d bytes", MaxWebhookURLLen)
	}
	if problem := checkNoInvisibleChars(text); problem != "" {
		return nil, problem + "; inside a URL, write %20 for a space"
	}
	u, err := url.Parse(text)
	_, escapeErr := url.PathUnescape(text)
	switch {
	case escapeErr != nil:
		return nil, "must have two hexadecimal digits after each %; write %25 for the % itself"
	case err == nil && u.Scheme != "https" && !(allowHTTP && u.Scheme == "http"):
		return nil, "must be an https URL"
	case err != nil || u.Host == "":
		return nil, "must be a URL with a host, such as https://example.org/hook"
	case u.User != nil:
		return nil, "must not contain a user name or password"
	}
	host := canonicalHost(u.Hostname())
	if host == "" {
		return nil, "must name a host that can exist"
	}
	if strings.Contains(host, ":") {
		host = "[" + host + "]"
	}
	if u.Port() != "" {
		port, err := strconv.ParseUint(u.Port(), 10, 16)
		if err != nil || port == 0 {
			return nil, "must have a port from 1 to 65535"
		}
		host += ":" + strconv.FormatUint(port, 10)
	}
	u.Host, u.RawQuery = host, escapeQuery(u.RawQuery)
	u.Fragment, u.RawFragment = "", ""
	return u, ""
}

// canonicalHost returns the usual form of a host. It is empty if there can't be such a host.
func canonicalHost(host string) string {
	addr, err := netip.ParseAddr(host)
	if err != nil {
		return asciiHost(host)
	}
	if addr.Zone() != "" { // it names a network interface, and each machine has other names
		return ""
	}
	return addr.Unmap().String()
}

// escapeQuery escapes what a query may not have (RFC 3986 §3.4), except brackets, which many
// servers expect as they are.
func escapeQuery(query string) string {
	const hex = "0123456789ABCDEF"
	var b strings.Builder
	for i := range len(query) {
		if c := query[i]; c <= ' ' || c >= 0x7f || strings.IndexByte("\"<>\\^`{|}", c) >= 0 {
			b.Write([]byte{'%', hex[c>>4], hex[c&15]})
		} else {
			b.WriteByte(c)
		}
	}
	return b.String()
}
