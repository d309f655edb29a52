package email

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/textproto"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"

	"code.dny.dev/ssrf"
	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	gomail "github.com/wneessen/go-mail"
	"github.com/wneessen/go-mail/smtp"
	"golang.org/x/oauth2"

	"forebay/sink/outbound"
	"forebay/wal/message"
)

const (
	idleConnTimeout = 30 * time.Second
	quitTimeout     = 2 * time.Second
	dialTimeout     = 10 * time.Second
	// maxReplyBytes allows 32 lines of the maximum length (RFC 5321 §4.5.3.1.5).
	maxReplyBytes = 16 << 10
)

// smtpTimeouts holds the timeout for each SMTP step (RFC 5321 §4.5.3.2). The timeouts are
// deliberately long, because many relays scan a message before they reply. If the client
// disconnects during the scan, the relay delivers the message anyway, and the client's retry
// creates a duplicate.
type smtpTimeouts struct {
	greeting         time.Duration
	command          time.Duration // EHLO, STARTTLS, each AUTH exchange, MAIL and each RCPT
	dataCommandReply time.Duration // waiting for the reply to the DATA command
	dataWrite        time.Duration // the timeout for each write to the connection
	// endOfDataReply is how long to wait for the reply to the dot that ends the message data.
	endOfDataReply time.Duration
}

var defaultTimeouts = smtpTimeouts{
	greeting:         5 * time.Minute,
	command:          5 * time.Minute,
	dataCommandReply: 2 * time.Minute,
	dataWrite:        3 * time.Minute,
	endOfDataReply:   10 * time.Minute,
}

// MaxAttemptDuration is the time limit for a whole delivery attempt. A relay that needs longer is
// considered unhealthy, even if each SMTP step finishes within that step's own timeout.
const MaxAttemptDuration = 30 * time.Minute

// connection is an SMTP connection to the relay. It must be used by one goroutine at a time.
type connection struct {
	smtp    *smtp.Client
	rawConn *relayConn // the connection beneath TLS; closing it aborts any I/O in progress

	openedAt   time.Time
	hasSent    bool // the relay has accepted an email
	rejections int  // since the last accepted email
}

// A relay may limit the emails or recipients per connection, and keep an exhausted connection open.
// Retries would keep it from ever idling, so a connection that only gets rejections is replaced.
// Replacing it after every rejection would cost a login for each, in greylisting or an outage.
const (
	// maxRejectionsAfterSend applies to a connection that has worked.
	maxRejectionsAfterSend = 2
	// maxAgeWithoutSend applies to one that has not. Some relays count rejected emails too.
	maxAgeWithoutSend = 30 * time.Second
)

// mayBeExhausted reports whether the rejections on c suggest a limit that the relay has not named.
func (c *connection) mayBeExhausted() bool {
	if c.hasSent {
		return c.rejections >= maxRejectionsAfterSend
	}
	return time.Since(c.openedAt) >= maxAgeWithoutSend
}

// relayConn sets a new deadline for every write. The timeout thus applies to each write rather
// than to the whole message, so a large message does not need a longer timeout.
//
// It also limits what the relay may send in response to a write, because the SMTP client reads
// replies of any size, and keeps the reply to EHLO.
type relayConn struct {
	net.Conn
	writeTimeout time.Duration
	readLimit    int // in bytes
	bytesRead    int // since the last write
}

func (c *relayConn) Write(p []byte) (int, error) {
	c.readLimit, c.bytesRead = maxReplyBytes, 0
	if len(p) > 0 && p[0] == outbound.RecordTypeHandshake {
		c.readLimit = outbound.MaxHandshakeBytes
	}
	if err := c.SetWriteDeadline(time.Now().Add(c.writeTimeout)); err != nil {
		return 0, err
	}
	return c.Conn.Write(p)
}

func (c *relayConn) Read(p []byte) (int, error) {
	if c.bytesRead == c.readLimit {
		return 0, fmt.Errorf("the relay's response exceeds %d KiB", c.readLimit>>10)
	}
	n, err := c.Conn.Read(p[:min(len(p), c.readLimit-c.bytesRead)])
	c.bytesRead += n
	return n, err
}

// setReadTimeout sets the deadline for the reply to the next SMTP step.
func (c *relayConn) setReadTimeout(timeout time.Duration) {
	// SetReadDeadline fails only if the connection is closed, in which case the next read fails
	// too.
	_ = c.SetReadDeadline(time.Now().Add(timeout))
}

// blockedPortHint returns advice if a hosting provider's firewall may have caused dialErr. For the
// vendors' alternative ports and their sources, see packaging/doc/email.md#blocked-smtp-ports.
func (c *Channel) blockedPortHint(dialErr error) string {
	port := c.config.Port
	isUsualPort := port == 25 || port == 465 || port == 587
	_, isDNSError := errors.AsType[*net.DNSError](dialErr)
	if !isUsualPort || isDNSError || c.config.TLS == TLSNone {
		return ""
	}
	return fmt.Sprintf(" (many hosts block port %d; try 2525 or 2587 with starttls, or 2465 with "+
		"implicit TLS)", port)
}

// connect dials the relay, sends EHLO with heloName, and sets up TLS. It does not authenticate.
func (c *Channel) connect(ctx context.Context, heloName string) (_ *connection, err error) {
	dialer := c.newDialer()
	if c.config.TLS == TLSNone {
		dialer.CheckAddr = requirePrivateAddr
	}
	tcpConn, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(c.config.Host, strconv.Itoa(c.config.Port)))
	if err != nil {
		return nil, fmt.Errorf("connect to the relay%s: %w", c.blockedPortHint(err), err)
	}
	conn := &connection{rawConn: &relayConn{Conn: tcpConn, writeTimeout: c.timeouts.dataWrite,
		readLimit: maxReplyBytes}, openedAt: time.Now()}

	// The SMTP client does not take a context. To interrupt the client, close its TCP connection
	// when ctx is done.
	stop := context.AfterFunc(ctx, func() { _ = tcpConn.Close() })
	defer func() {
		if !stop() && err == nil {
			err = context.Cause(ctx)
		}
		if err != nil {
			_ = tcpConn.Close()
			err = fmt.Errorf("connect to the relay: %w", err)
		}
	}()

	conn.rawConn.setReadTimeout(c.timeouts.greeting)
	var transport net.Conn = conn.rawConn
	if c.config.TLS == TLSImplicit {
		transport = tls.Client(transport, c.tlsConfig())
	}
	if conn.smtp, err = smtp.NewClient(transport, c.config.Host); err != nil {
		return nil, err
	}

	conn.rawConn.setReadTimeout(c.timeouts.command)
	if err = conn.smtp.Hello(heloName); err != nil || c.config.TLS != TLSStartTLS {
		return conn, err
	}

	if offered, _ := conn.smtp.Extension("STARTTLS"); !offered {
		return nil, errors.New("STARTTLS is not offered")
	}
	conn.rawConn.setReadTimeout(c.timeouts.command)
	return conn, conn.smtp.StartTLS(c.tlsConfig())
}

// newDialer returns the dialer for SMTP and IMAP connections.
func (c *Channel) newDialer() *outbound.Dialer {
	return &outbound.Dialer{Resolver: c.config.Resolver, Timeout: dialTimeout}
}

// recipientError is the error of one RCPT command.
type recipientError struct {
	index int // the recipient's position in message.Message.Recipients
	error
}

func (e *recipientError) Unwrap() error { return e.error }

// sendMail runs one SMTP transaction. It returns the relay's final reply and the last stage of the
// transaction that was reached.
func (c *connection) sendMail(
	m *gomail.Msg, from string, e *envelope, timeouts *smtpTimeouts,
) (response, stage string, err error) {
	c.rawConn.setReadTimeout(timeouts.command)
	if err = c.smtp.Mail(message.FormatSMTPAddress(from)); err != nil {
		return "", stageMailFrom, err
	}

	for i, address := range e.to {
		if !e.needsRcpt(i) {
			continue
		}
		c.rawConn.setReadTimeout(timeouts.command)
		if err = c.smtp.Rcpt(message.FormatSMTPAddress(address)); !e.recordRcpt(i, err) {
			return "", stageRcptTo, &recipientError{i, err}
		}
	}
	if !e.hasAcceptedRecipient() {
		return "", stageRcptTo, e.leastFinalRejection()
	}

	c.rawConn.setReadTimeout(timeouts.dataCommandReply)
	content, err := c.smtp.Data()
	if err == nil {
		_, err = m.WriteTo(content)
	}
	if err != nil {
		return "", stageData, err
	}

	c.rawConn.setReadTimeout(timeouts.endOfDataReply)
	if err = content.Close(); err != nil {
		return "", stageEndOfData, err
	}
	return content.(*smtp.DataCloser).ServerResponse(), stageEndOfData, nil
}

// resetTransaction sends RSET to abort a failed transaction. It reports whether the connection is
// still usable.
func (c *connection) resetTransaction(timeouts *smtpTimeouts) bool {
	c.rawConn.setReadTimeout(timeouts.command)
	return c.smtp.Reset() == nil
}

var errPlaintextToPublicHost = errors.New("channels.email.tls is none, which is only allowed for " +
	"a relay on this machine or a private network: set it to starttls or implicit")

// requirePrivateAddr rejects public IP addresses, so that email is never sent to a public address
// in plaintext.
func requirePrivateAddr(to netip.AddrPort, _ netip.Addr) error {
	if ssrf.New(ssrf.WithAnyPort()).SafeAddr(to.Addr().Unmap().WithZone("")) == nil {
		return errPlaintextToPublicHost
	}
	return nil
}

func (c *Channel) tlsConfig() *tls.Config {
	config := cmp.Or(c.config.TLSConfig.Clone(), outbound.ClientTLSConfig())
	config.ServerName, config.VerifyConnection = c.config.Host, outbound.TrimCertificates
	return config
}

// close closes the connection. If sendQuit is set, it first sends QUIT, with a short timeout.
func (c *connection) close(sendQuit bool) {
	if sendQuit {
		c.rawConn.writeTimeout = quitTimeout
		c.rawConn.setReadTimeout(quitTimeout)
		_ = c.smtp.Quit()
	}
	_ = c.rawConn.Close()
}

// heloName returns the host name to send in EHLO. The name must be fully qualified, or relays
// reject it. A configured name is used as it is. Otherwise heloName looks up the machine's FQDN in
// /etc/hosts or DNS. Many containers have no FQDN. In that case, heloName appends the domain of the
// From address to the machine's host name.
func (c *Channel) heloName(ctx context.Context) (string, error) {
	if c.config.HeloName != "" {
		return c.config.HeloName, nil
	}
	host, err := os.Hostname()
	if err != nil {
		return "", fmt.Errorf("get host name (set channels.email.helo_name to override it): %w",
			err)
	}
	_, domain, _ := strings.Cut(c.from.Address, "@")
	return qualifyHostname(ctx, c.config.Resolver, host, domain), nil
}

func qualifyHostname(ctx context.Context, resolver *outbound.Resolver, host, domain string) string {
	if isFQDN(host) {
		return host
	}
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	fqdn, err := resolver.LookupCNAME(ctx, host)
	if fqdn = strings.TrimSuffix(fqdn, "."); err == nil && isFQDN(fqdn) {
		return fqdn
	}
	host, _, _ = strings.Cut(host, ".")
	return cmp.Or(host, "localhost") + "." + domain
}

// isFQDN reports whether host is a fully qualified domain name. A name with a local placeholder,
// such as the domain "localdomain", does not count.
func isFQDN(host string) bool {
	return strings.Contains(strings.Trim(host, "."), ".") &&
		!strings.HasPrefix(host, "localhost.") && !strings.HasSuffix(host, ".localdomain")
}

// jsonTransport sets the Content-Type of every response to JSON, as RFC 6749 §5.1 requires of a
// token endpoint. If an endpoint labeled its JSON as text/plain, package oauth2 would parse the
// body as form data.
type jsonTransport struct{ base http.RoundTripper }

func (t jsonTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	resp, err := t.base.RoundTrip(req)
	if err == nil {
		resp.Header.Set("Content-Type", "application/json")
	}
	return resp, err
}

// sanitizeTokenError converts an error response from the OAuth token endpoint into an error that
// contains no secrets. An HTTP status of 5xx or 429 becomes the SMTP reply 454 (temporary
// authentication failure, RFC 4954 §6), so that the message is retried.
//
// The result never wraps the *oauth2.RetrieveError. The text of a RetrieveError can quote the whole
// response body, including any secret that the endpoint echoes.
func sanitizeTokenError(err error) error {
	if urlErr, ok := errors.AsType[*url.Error](err); ok { // the URL's query may hold a key
		return &url.Error{Op: urlErr.Op, URL: "oauth.token_url", Err: urlErr.Err}
	}
	retrieveErr, ok := errors.AsType[*oauth2.RetrieveError](err)
	if !ok {
		return err
	}
	resp := retrieveErr.Response
	if resp.StatusCode >= 500 || resp.StatusCode == http.StatusTooManyRequests {
		return &textproto.Error{Code: 454, Msg: "the token endpoint responded with " + resp.Status}
	}
	var body struct {
		Error       jsontext.Value `json:"error"` // a string or, from some providers, an object
		Description string         `json:"error_description"`
	}
	// Ignore a decoding error, because body.Error and body.Description are both optional.
	_ = json.Unmarshal(retrieveErr.Body, &body, jsontext.AllowDuplicateNames(true))
	return fmt.Errorf("the token endpoint responded with %s: %s %s", resp.Status, body.Error, body.Description)
}
