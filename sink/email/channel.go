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
	TLSConfig      *tls.Config       // nil means the defaults
	Resolver       *sink.Resolver    // nil means that the channel has its own
	TokenTransport http.RoundTripper // by which those of OAuth are fetched; nil means the default
	// Fetch returns the file of an attachment, up to most bytes. Its error is the outcome of the
	// attempt.
	Fetch func(ctx context.Context, url string, maxBytes int64) ([]byte, error)
}

// Channel sends mail, over as many connections as there are calls at once. It is safe for
// concurrent use.
type Channel struct {
	config        Config
	from          *mail.Address
	tokenSource   tokenSource
	lastMechanism atomic.Pointer[string] // the mechanism that worked last; nil at first
	timeouts      smtpTimeouts           // the timeout of each step of the protocol
	idleTimer     *time.Timer            // closes the connections when no mail was sent for idleTimeout
	fetcher       *attachmentFetcher

	mu        sync.Mutex    // guards what follows
	idleConns []*connection // the one that was used last is at the end
	closed    bool
}

var _ sink.Channel = (*Channel)(nil)

// New makes a channel. It connects with the first Send.
func New(cfg Config) (*Channel, error) {
	from, err := message.ParseMailbox(cfg.From)
	if err == nil {
		from.Address, _, _ = message.ParseEmail(from.Address)
	}
	if err != nil || from.Address == "" {
		return nil, errors.New("email: the sender is not an e-mail address")
	}
	cfg.Resolver = cmp.Or(cfg.Resolver, &sink.Resolver{})
	channel := &Channel{config: cfg, from: from, fetcher: newAttachmentFetcher(cfg.Fetch), timeouts: defaultTimeouts,
		tokenSource: tokenSource{OAuth: cfg.OAuth, transport: cfg.TokenTransport, lock: make(chan struct{}, 1)}}
	channel.idleTimer = time.AfterFunc(idleTimeout, channel.closeIdle)
	return channel, nil
}

// Close closes the idle connections, and ends the fetching of files. A Send that is under way
// closes its own.
func (c *Channel) Close() error {
	c.idleTimer.Stop()
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	c.closeIdle()
	c.fetcher.close()
	return nil
}

func (c *Channel) closeIdle() {
	c.mu.Lock()
	idle := c.idleConns
	c.idleConns = nil
	c.mu.Unlock()
	var wg sync.WaitGroup // at once, as a relay that hangs lets each wait
	for _, conn := range idle {
		wg.Go(func() { conn.close(true) })
	}
	wg.Wait()
}

// takeIdleConn takes the connection that was used last, as that is most likely alive. It returns nil if
// there is none.
func (c *Channel) takeIdleConn() (conn *connection) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := len(c.idleConns); n > 0 {
		conn, c.idleConns = c.idleConns[n-1], c.idleConns[:n-1]
	}
	return conn
}

func (c *Channel) releaseConn(conn *connection, reusable bool) {
	c.mu.Lock()
	keepIdle := reusable && !c.closed
	if keepIdle {
		c.idleConns = append(c.idleConns, conn)
		c.idleTimer.Reset(idleTimeout)
	}
	c.mu.Unlock()
	if !keepIdle {
		conn.close(reusable)
	}
}

func (c *Channel) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	to, needsSMTPUTF8, problem := parseRecipients(&d.Record.Message)
	if problem != "" {
		return sink.SendResult{}, invalidRecipientError("", "The address "+problem+".", nil)
	}
	bccCount := 0
	if d.Record.Parts != nil {
		bccCount = len(d.Record.Parts.BCC)
	}
	r, release, err := c.fetcher.resolveAttachments(ctx, d.Record)
	defer release()
	if err != nil {
		return sink.SendResult{}, err
	}
	m, err := renderMail(&r, c.from, to, bccCount)
	if err == nil && c.config.ReplyTo != "" && (r.Parts == nil || r.Parts.ReplyTo == "") {
		err = m.ReplyTo(c.config.ReplyTo)
	}
	if err != nil {
		return sink.SendResult{}, invalidRecipientError("", "The mail cannot be written.", err)
	}
	if conn := c.takeIdleConn(); conn != nil {
		sent, err, retryOnNewConn := c.sendOnConn(ctx, conn, m, to, needsSMTPUTF8)
		if !retryOnNewConn {
			return sent, err
		}
	}
	conn, err := c.dialAndAuthenticate(ctx)
	if err != nil {
		return sink.SendResult{}, classifyDialError(ctx, err)
	}
	sent, err, _ := c.sendOnConn(ctx, conn, m, to, needsSMTPUTF8)
	return sent, err
}

// parseRecipients returns the addresses in to, cc and bcc. utf8Local says that one of them needs
// SMTPUTF8.
func parseRecipients(m *message.Message) (to []string, needsSMTPUTF8 bool, problem string) {
	rawAddrs := []string{m.To}
	if m.Parts != nil {
		rawAddrs = slices.Concat(rawAddrs, m.Parts.CC, m.Parts.BCC)
	}
	for _, text := range rawAddrs {
		address, utf8, problem := message.ParseEmail(text)
		if problem != "" {
			return nil, false, problem
		}
		to, needsSMTPUTF8 = append(to, address), needsSMTPUTF8 || utf8
	}
	return to, needsSMTPUTF8, ""
}

func invalidRecipientError(channelCode, text string, cause error) error {
	return rejected.WithReason("invalid_recipient", text).Err(channelCode, 0, cause)
}

// sendOnConn sends over a connection. again says that nothing of the mail went out, and that it may
// work over another connection.
func (c *Channel) sendOnConn(
	ctx context.Context, conn *connection, m *gomail.Msg, to []string, needsSMTPUTF8 bool,
) (sent sink.SendResult, err error, retryOnNewConn bool) {
	if supported, _ := conn.smtp.Extension("SMTPUTF8"); needsSMTPUTF8 && !supported {
		c.releaseConn(conn, true) // the library would send the mail nevertheless, which RFC 6531 §3.2 forbids
		return sent, invalidRecipientError("5.6.7", "The relay cannot take addresses that are not ASCII.", nil), false
	}
	// If SMTPUTF8 were asked for needlessly, a mail would bounce at the next relay that lacks it.
	conn.smtp.SkipSMTPUTF8(!needsSMTPUTF8)
	stop := context.AfterFunc(ctx, func() { _ = conn.raw.Close() }) // the library has no context here
	response, stage, err := conn.sendMail(m, c.from.Address, to, &c.timeouts)
	aborted := !stop()
	if err == nil {
		c.releaseConn(conn, !aborted)
		return sink.SendResult{ProviderID: parseQueueID(response), ChannelCode: "250", ResponseExcerpt: sink.Excerpt("250 " + response)}, nil, false
	}
	reply, ok := errors.AsType[*textproto.Error](err)
	redacted := slices.Clone(to)
	for _, address := range to {
		redacted = append(redacted, strings.Trim(message.SMTPPath(address), "<>")) // as the relay quotes it
	}
	sendErr, reusable := classifySendError(ctx, stage, err, redacted...)
	// Relays accept only so many mails over a connection, or close it while it is idle.
	connectionSpecific := !ok || reply.Code == 421 || reply.Code/100 == 4 && sink.OutcomeOf(sink.AsDeliveryError(sendErr)) != sink.OutcomeThrottled
	retryOnNewConn = !aborted && stage == stageMailFrom && connectionSpecific
	c.releaseConn(conn, reusable && !aborted && conn.reset(&c.timeouts))
	return sent, sendErr, retryOnNewConn
}

// bareQueueIDPattern matches the last replies that have nothing but a name. A short word is none.
var bareQueueIDPattern = regexp.MustCompile(`(?i)^(?:2\.\d+\.\d+ )?ok:? +<?([\w.@+/-]{16,})>?$`)

// parseQueueID finds the relay's name for a mail in its last reply, such as "queued as X", "id=X" or "Ok
// X". Reports may name the mail by it: see providerIDCandidates.
func parseQueueID(response string) string {
	if match := bareQueueIDPattern.FindStringSubmatch(response); match != nil {
		response = "id=" + match[1]
	}
	for _, marker := range []string{"queued as ", "id=", "Message accepted for delivery "} {
		if _, rest, ok := strings.Cut(response, marker); ok {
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
func Destination(provider, to string) string {
	_, domain, _ := strings.Cut(to, "@")
	return provider + "/" + strings.ToLower(domain[strings.LastIndexByte(domain, '@')+1:])
}
