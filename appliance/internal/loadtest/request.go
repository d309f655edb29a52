package loadtest

import (
	"fmt"
	"math/rand/v2"
	"net/url"
	"strings"
	"time"
)

// requestTemplates holds the precomputed pieces of all requests. A request consists of headers, a
// prefix, the message number and a suffix.
type requestTemplates struct {
	clientRefPrefix string   // the start of every client_ref, before the message number
	headers         []string // the request headers, one entry per API key
	// textBeforeMessageNumber holds the part of a request that follows the entry from headers and
	// precedes the message number. There is one entry for each combination of body size and
	// priority.
	textBeforeMessageNumber []string
	textAfterMessageNumber  []string // indexed like textBeforeMessageNumber
}

// Message numbers are zero-padded to this width, so that Content-Length can be precomputed.
const messageNumberDigits = 12

func newRequestTemplates(c Config, u *url.URL) *requestTemplates {
	r := &requestTemplates{clientRefPrefix: fmt.Sprintf("bench-%x-", time.Now().UnixNano())}
	for _, key := range c.APIKeys {
		const headerFormat = "POST /v1/messages HTTP/1.1\r\nHost: %s\r\nAuthorization: Bearer %s\r\n" +
			"Content-Type: application/json\r\n"
		r.headers = append(r.headers, fmt.Sprintf(headerFormat, u.Host, key))
	}
	to := ""
	if c.To != "" {
		to = fmt.Sprintf(`"to":%q,`, c.To)
	}
	for _, size := range c.BodySizes {
		suffix := `","body":"` + randomText(size) + `"}`
		for _, p := range c.Priorities {
			body := fmt.Sprintf(`{"channel":%q,%s"priority":%q,"client_ref":"%s`, c.Channel, to, p, r.clientRefPrefix)
			r.textBeforeMessageNumber = append(r.textBeforeMessageNumber,
				fmt.Sprintf("Content-Length: %d\r\n\r\n%s", len(body)+messageNumberDigits+len(suffix), body))
			r.textAfterMessageNumber = append(r.textAfterMessageNumber, suffix)
		}
	}
	return r
}

// randomText returns random letters that compress about as well as real text, unlike a single
// repeated letter.
func randomText(size int) string {
	const letters = "eeeeeeetttttaaaaooooiiinnnsssrrhhdlucmfygpwbvk     "
	var b strings.Builder
	for range size {
		b.WriteByte(letters[rand.IntN(len(letters))])
	}
	return b.String()
}

func (r *requestTemplates) appendRequest(dst []byte, i uint64) []byte {
	dst = append(dst, r.headers[i%uint64(len(r.headers))]...)
	templateIndex := i % uint64(len(r.textBeforeMessageNumber))
	dst = append(dst, r.textBeforeMessageNumber[templateIndex]...)
	return append(appendPaddedNumber(dst, i), r.textAfterMessageNumber[templateIndex]...)
}

func appendPaddedNumber(dst []byte, n uint64) []byte {
	var digits [messageNumberDigits]byte
	for i := range digits {
		digits[messageNumberDigits-1-i] = '0' + byte(n%10)
		n /= 10
	}
	return append(dst, digits[:]...)
}
