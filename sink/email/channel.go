package email

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net/http"
	"net/mail"
	"net/textproto"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	gomail "github.com/wneessen/go-mail"

	"forebay/sink"
	"forebay/wal/message"
)

const (
	TLSStartTLS = "starttls" // the relay must offer it
	TLSImplicit = "implicit"
	TLSNone     = "none" // only for a relay on this machine or a private network
)

// Config configures a Channel. All but the sender has been checked.
type Config struct {
	Settings
	TLSConfig *tls.Config       // nil means the defaults
	Names     *sink.Resolver    // nil means that the channel has its own
	Tokens    http.RoundTripper // by which those of OAuth are fetched; nil means the default
	// Fetch returns the file of an attachment, up to most bytes. Its error is the outcome of the
	// attempt.
	Fetch func(ctx context.Context, url string, most int64) ([]byte, error)
}

// Channel sends mail, over as many connections as there are calls at once. It is safe for
// concurrent use.
type Channel struct {
	config Config
	from   *mail.Address
	tokens tokens
	login  atomic.Pointer[string] // the mechanism that worked last; nil at first
	steps  steps                  // the timeout of each step of the protocol
	unused *time.Timer            // closes the connections when no mail was sent for maxIdle
	files  *files

	mu     sync.Mutex    // guards what follows
	idle   []*connection // the one that was used last is at the end
	closed bool
}

var _ sink.Channel = (*Channel)(nil)

// New makes a channel. It connects with the first Send.
func New(c Config) (*Channel, error) {
	from, err := message.ParseMailbox(c.From)
	if err == nil {
		from.Address, _, _ = message.ParseEmail(from.Address)
	}
	if err != nil || from.Address == "" {
		return nil, errors.New("email: the sender is not an e-mail address")
	}
	c.Names = cmp.Or(c.Names, &sink.Resolver{})
	channel := &Channel{config: c, from: from, files: newFiles(c.Fetch), steps: usualSteps,
		tokens: tokens{OAuth: c.OAuth, transport: c.Tokens, turn: make(chan struct{}, 1)}}
	channel.unused = time.AfterFunc(maxIdle, channel.closeIdle)
	return channel, nil
}

// Close closes the idle connections, and ends the fetching of files. A Send that is under way
// closes its own.
func (c *Channel) Close() error {
	c.unused.Stop()
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	c.closeIdle()
	c.files.close()
	return nil
}

func (c *Channel) closeIdle() {
	c.mu.Lock()
	idle := c.idle
	c.idle = nil
	c.mu.Unlock()
	var goodbyes sync.WaitGroup // at once, as a relay that hangs lets each wait
	for _, conn := range idle {
		goodbyes.Go(func() { conn.close(true) })
	}
	goodbyes.Wait()
}

// takeIdle takes the connection that was used last, as that is most likely alive. It returns nil if
// there is none.
func (c *Channel) takeIdle() (conn *connection) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := len(c.idle); n > 0 {
		conn, c.idle = c.idle[n-1], c.idle[:n-1]
	}
	return conn
}

func (c *Channel) put(conn *connection, good bool) {
	c.mu.Lock()
	keep := good && !c.closed
	if keep {
		c.idle = append(c.idle, conn)
		c.unused.Reset(maxIdle)
	}
	c.mu.Unlock()
	if !keep {
		conn.close(good)
	}
}

func (c *Channel) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	to, utf8Local, problem := recipients(&d.Record.Message)
	if problem != "" {
		return sink.SendResult{}, invalid("", "The address "+problem+".", nil)
	}
	bcc := 0
	if d.Record.Parts != nil {
		bcc = len(d.Record.Parts.BCC)
	}
	r, release, err := c.files.add(ctx, d.Record)
	defer release()
	if err != nil {
		return sink.SendResult{}, err
	}
	m, err := render(&r, c.from, to, bcc)
	if err == nil && c.config.ReplyTo != "" && (r.Parts == nil || r.Parts.ReplyTo == "") {
		err = m.ReplyTo(c.config.ReplyTo)
	}
	if err != nil {
		return sink.SendResult{}, invalid("", "The mail cannot be written.", err)
	}
	if conn := c.takeIdle(); conn != nil {
		sent, err, again := c.sendOver(ctx, conn, m, to, utf8Local)
		if !again {
			return sent, err
		}
	}
	conn, err := c.dial(ctx)
	if err != nil {
		return sink.SendResult{}, dialFault(ctx, err)
	}
	sent, err, _ := c.sendOver(ctx, conn, m, to, utf8Local)
	return sent, err
}

// recipients returns the addresses in to, cc and bcc. utf8Local says that one of them needs
// SMTPUTF8.
func recipients(m *message.Message) (to []string, utf8Local bool, problem string) {
	all := []string{m.To}
	if m.Parts != nil {
		all = slices.Concat(all, m.Parts.CC, m.Parts.BCC)
	}
	for _, text := range all {
		address, utf8, problem := message.ParseEmail(text)
		if problem != "" {
			return nil, false, problem
		}
		to, utf8Local = append(to, address), utf8Local || utf8
	}
	return to, utf8Local, ""
}

func invalid(channelCode, text string, cause error) error {
	return refused.WithReason("invalid_recipient", text).Err(channelCode, 0, cause)
}

// sendOver sends over a connection. again says that nothing of the mail went out, and that it may
// work over another connection.
func (c *Channel) sendOver(
	ctx context.Context, conn *connection, m *gomail.Msg, to []string, utf8Local bool,
) (sent sink.SendResult, err error, again bool) {
	if known, _ := conn.smtp.Extension("SMTPUTF8"); utf8Local && !known {
		c.put(conn, true) // the library would send the mail nevertheless, which RFC 6531 §3.2 forbids
		return sent, invalid("5.6.7", "The relay cannot take addresses that are not ASCII.", nil), false
	}
	// If SMTPUTF8 were asked for needlessly, a mail would bounce at the next relay that lacks it.
	conn.smtp.SkipSMTPUTF8(!utf8Local)
	stop := context.AfterFunc(ctx, func() { _ = conn.raw.Close() }) // the library has no context here
	response, at, err := conn.transfer(m, c.from.Address, to, &c.steps)
	aborted := !stop()
	if err == nil {
		c.put(conn, !aborted)
		return sink.SendResult{ProviderID: queueID(response), ChannelCode: "250", ResponseExcerpt: sink.Excerpt("250 " + response)}, nil, false
	}
	reply, ok := errors.AsType[*textproto.Error](err)
	hidden := slices.Clone(to)
	for _, address := range to {
		hidden = append(hidden, strings.Trim(message.SMTPPath(address), "<>")) // as the relay quotes it
	}
	outcome, keep := sendFault(ctx, at, err, hidden...)
	// Relays accept only so many mails over a connection, or close it while it is idle.
	passes := !ok || reply.Code == 421 || reply.Code/100 == 4 && sink.OutcomeOf(sink.AsDeliveryError(outcome)) != sink.OutcomeThrottled
	again = !aborted && at == atSender && passes
	c.put(conn, keep && !aborted && conn.reset(&c.steps))
	return sent, outcome, again
}

// answeredOK matches the last replies that have nothing but a name. A short word is none.
var answeredOK = regexp.MustCompile(`(?i)^(?:2\.\d+\.\d+ )?ok:? +<?([\w.@+/-]{16,})>?$`)

// queueID finds the relay's name for a mail in its last reply, such as "queued as X", "id=X" or "Ok
// X". Reports may name the mail by it: see namesOf.
func queueID(response string) string {
	if alone := answeredOK.FindStringSubmatch(response); alone != nil {
		response = "id=" + alone[1]
	}
	for _, mark := range []string{"queued as ", "id=", "Message accepted for delivery "} {
		if _, rest, ok := strings.Cut(response, mark); ok {
			id, _, _ := strings.Cut(strings.TrimSpace(rest), " ")
			if id = strings.Trim(id, ".,;<>"); id != "" && len(id) <= 128 && utf8.RuneCountInString(id) == len(id) {
				return id
			}
		}
	}
	return ""
}

// Validate does nothing, because addresses are checked when a message is accepted.
func (c *Channel) Validate(*message.Message) *message.Failure { return nil }

// Destination returns the destination of a mail: the sender, and the recipient's domain. See
// message.Record.
func Destination(sender, to string) string {
	_, domain, _ := strings.Cut(to, "@")
	return sender + "/" + strings.ToLower(domain[strings.LastIndexByte(domain, '@')+1:])
}
