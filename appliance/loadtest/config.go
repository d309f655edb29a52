package loadtest

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"forebay/wal/message"
)

// Config says which messages to send, and where. For fields that are zero, withDefaults sets the
// defaults.
type Config struct {
	URL         string        // the address of the public API
	TLS         *tls.Config   // for https; by default, the system's CAs must have signed the certificate for the host of URL
	Keys        []string      // API keys, at least one; they are used in turn
	Rate        float64       // messages per second over all connections; 0 means a closed loop
	Connections int           // number of connections to keep open
	Duration    time.Duration // how long to send, without the wait for the last answers; 0 means until Count is reached
	Count       uint64        // number of messages; 0 means as many as Duration allows
	Timeout     time.Duration // the longest wait for a connection, and for each answer
	Channel, To string
	Priorities  []message.Priority // used in turn
	Sizes       []int              // lengths of the texts in bytes, used in turn

	Acked    io.Writer             // if set, it gets a line with the id and client_ref of each acknowledged message
	Progress func(sent, ok uint64) // if set, it is called every second

	// Dial opens the connections. By default it is net.Dialer's DialContext.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

const spareFiles = 100

func (c Config) withDefaults() Config {
	c.URL = cmp.Or(c.URL, "http://127.0.0.1:8080")
	c.Connections = cmp.Or(c.Connections, 64)
	c.Timeout = cmp.Or(c.Timeout, 10*time.Second)
	c.Channel = cmp.Or(c.Channel, message.ChannelArchive.String())
	if c.Dial == nil {
		c.Dial = new(net.Dialer).DialContext
	}
	if c.Duration == 0 && c.Count == 0 {
		c.Duration = 10 * time.Second
	}
	if len(c.Priorities) == 0 {
		c.Priorities = []message.Priority{message.Normal}
	}
	if len(c.Sizes) == 0 {
		c.Sizes = []int{256}
	}
	return c
}

func (c Config) Validate() error {
	c = c.withDefaults()
	u, err := url.Parse(c.URL)
	switch {
	case err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https":
		return fmt.Errorf("url %q is not the address of an API; write http://host:port", c.URL)
	case len(c.Keys) == 0:
		return errors.New("no API key: create one with `forebay key create ACCOUNT`")
	case slices.ContainsFunc(c.Keys, func(k string) bool { return k == "" || strings.ContainsAny(k, " \r\n") }):
		return errors.New("an API key is empty or has spaces in it; write one key a line")
	case min(c.Rate, float64(c.Connections), float64(slices.Min(c.Sizes)), float64(c.Duration), float64(c.Timeout)) < 0:
		return errors.New("rate, connections, size, duration and timeout cannot be negative")
	}
	// Without this check, the limit would show only when some of the connections fail.
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		return fmt.Errorf("read file limit: %w", err)
	}
	if need := uint64(c.Connections) + spareFiles; need > limit.Cur {
		return fmt.Errorf("%d connections need %d open files; raise the limit with `ulimit -n %[2]d`", c.Connections, need)
	}
	return nil
}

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

const readBuffer = 1024 // bytes. A typical answer fits into the buffer, and each line of an answer's head must.

var errMalformed = errors.New("malformed answer")

type answer struct {
	code    int
	id      string // the id of the accepted message, if the caller wanted it
	refused string // the code of the problem, if the answer is one
	close   bool   // the server closes the connection after this answer
}

// readAnswer reads one whole response from r (RFC 9112 §6). It must have a Content-Length, as the
// appliance's answers do.
func readAnswer(r *bufio.Reader, wantID bool) (a answer, err error) {
	line, err := readLine(r)
	if err != nil {
		return a, err
	}
	if len(line) < 12 || !bytes.HasPrefix(line, []byte("HTTP/1.1 ")) {
		return a, errMalformed
	}
	if a.code, err = strconv.Atoi(string(line[9:12])); err != nil {
		return a, errMalformed
	}
	length := -1
	for {
		if line, err = readLine(r); err != nil {
			return a, err
		}
		if len(line) == 0 {
			break
		}
		name, value, _ := bytes.Cut(line, []byte(":"))
		value = bytes.TrimSpace(value)
		switch {
		case bytes.EqualFold(name, []byte("Content-Length")):
			if length, err = strconv.Atoi(string(value)); err != nil {
				return a, errMalformed
			}
		case bytes.EqualFold(name, []byte("Connection")):
			a.close = bytes.EqualFold(value, []byte("close"))
		}
	}
	if length < 0 {
		return a, errMalformed
	}
	if wantID || a.code >= 400 { // the code or the id stands at the beginning of the body
		head, err := r.Peek(min(length, readBuffer))
		if err != nil {
			return a, err
		}
		if a.code >= 400 {
			a.refused = between(head, `"type":"/problems/`)
		} else {
			a.id = between(head, `"id":"`)
		}
	}
	_, err = r.Discard(length)
	return a, err
}

func readLine(r *bufio.Reader) ([]byte, error) {
	line, err := r.ReadSlice('\n')
	if errors.Is(err, bufio.ErrBufferFull) {
		err = errMalformed
	}
	return bytes.TrimRight(line, "\r\n"), err
}

func between(body []byte, beginning string) string {
	_, rest, _ := bytes.Cut(body, []byte(beginning))
	text, _, found := bytes.Cut(rest, []byte(`"`))
	if !found {
		return ""
	}
	return string(text)
}
