package loadtest

import (
	"fmt"
	"math/rand/v2"
	"net/url"
	"strings"
	"time"
)

// requests has the prepared parts of all requests. A request is a head, a rest, the number of the
// message, and an end.
type requests struct {
	ref   string   // the beginning of each client_ref, before the number
	heads []string // one for each key
	rests []string // the text between head and number, for each size and priority
	ends  []string // the text after the number, in the order of rests
}

const refDigits = 12 // the number in a client_ref always has this many digits, so that requests of one kind have the same length

func newRequests(c Config, u *url.URL) *requests {
	r := &requests{ref: fmt.Sprintf("bench-%x-", time.Now().UnixNano())}
	for _, key := range c.Keys {
		const head = "POST /v1/messages HTTP/1.1\r\nHost: %s\r\nAuthorization: Bearer %s\r\nContent-Type: application/json\r\n"
		r.heads = append(r.heads, fmt.Sprintf(head, u.Host, key))
	}
	to := ""
	if c.To != "" {
		to = fmt.Sprintf(`"to":%q,`, c.To)
	}
	for _, size := range c.Sizes {
		end := `","body":"` + prose(size) + `"}`
		for _, p := range c.Priorities {
			body := fmt.Sprintf(`{"channel":%q,%s"priority":%q,"client_ref":"%s`, c.Channel, to, p, r.ref)
			r.rests = append(r.rests, fmt.Sprintf("Content-Length: %d\r\n\r\n%s", len(body)+refDigits+len(end), body))
			r.ends = append(r.ends, end)
		}
	}
	return r
}

// prose returns random letters that compress about as well as real text, unlike a run of one
// letter.
func prose(size int) string {
	const letters = "eeeeeeetttttaaaaooooiiinnnsssrrhhdlucmfygpwbvk     "
	var b strings.Builder
	for range size {
		b.WriteByte(letters[rand.IntN(len(letters))])
	}
	return b.String()
}

func (r *requests) append(dst []byte, i uint64) []byte {
	dst = append(dst, r.heads[i%uint64(len(r.heads))]...)
	kind := i % uint64(len(r.rests))
	dst = append(dst, r.rests[kind]...)
	return append(appendNumber(dst, i), r.ends[kind]...)
}

func appendNumber(dst []byte, n uint64) []byte {
	var digits [refDigits]byte
	for i := range digits {
		digits[refDigits-1-i] = '0' + byte(n%10)
		n /= 10
	}
	return append(dst, digits[:]...)
}
