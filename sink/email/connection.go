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

	"forebay/sink"
	"forebay/wal/message"
)

const (
	idleTimeout = 30 * time.Second
	quitTimeout = 2 * time.Second
	dialTimeout = 10 * time.Second
)

// smtpTimeouts are how long a relay may take for each step of the protocol (RFC 5321 §4.5.3.2). They are
// long on purpose: many relays scan a mail before they answer, and whoever hangs up meanwhile sends
// it again, although it is delivered.
type smtpTimeouts struct {
	greeting        time.Duration
	command         time.Duration // EHLO, STARTTLS, each login, MAIL and each RCPT
	dataInitiation  time.Duration // the answer to DATA
	dataBlock       time.Duration // until the network has taken a part of the mail
	dataTermination time.Duration // the answer to the whole mail
}

var defaultTimeouts = smtpTimeouts{greeting: 5 * time.Minute, command: 5 * time.Minute, dataInitiation: 2 * time.Minute, dataBlock: 3 * time.Minute,
	dataTermination: 10 * time.Minute}

// MaxAttemptDuration is how long an attempt may take. A relay that needs more is ill, even if each of its
// answers comes in time.
const MaxAttemptDuration = 30 * time.Minute

// connection is a connection to the relay after the login. It has one user at a time.
type connection struct {
	smtp *smtp.Client
	raw  *deadlineConn // the one below TLS: closing it ends whatever is under way
}

// deadlineConn is a connection on which each write has a time of its own, however many a mail needs.
type deadlineConn struct {
	net.Conn
	writeTimeout time.Duration
}

func (c *deadlineConn) Write(p []byte) (int, error) {
	if err := c.SetWriteDeadline(time.Now().Add(c.writeTimeout)); err != nil {
		return 0, err
	}
	return c.Conn.Write(p)
}

// setReadTimeout begins a step, whose answer must have come after the given time.
func (c *deadlineConn) setReadTimeout(timeout time.Duration) {
	_ = c.SetReadDeadline(time.Now().Add(timeout))
} // a closed one fails anyway

// connect connects to the relay, greets it by a name, and sets up TLS.
func (c *Channel) connect(ctx context.Context, heloName string) (_ *connection, err error) {
	dialer := c.newDialer()
	if c.config.TLS == TLSNone {
		dialer.CheckAddr = requirePrivateAddr
	}
	raw, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(c.config.Host, strconv.Itoa(c.config.Port)))
	if err != nil {
		return nil, fmt.Errorf("connect to the relay: %w", err)
	}
	conn := &connection{raw: &deadlineConn{raw, c.timeouts.dataBlock}}
	stop := context.AfterFunc(ctx, func() { _ = raw.Close() }) // the library has no context
	defer func() {
		if !stop() && err == nil {
			err = context.Cause(ctx)
		}
		if err != nil {
			_ = raw.Close()
			err = fmt.Errorf("connect to the relay: %w", err)
		}
	}()
	conn.raw.setReadTimeout(c.timeouts.greeting)
	var transport net.Conn = conn.raw
	if c.config.TLS == TLSImplicit {
		transport = tls.Client(transport, c.tlsConfig())
	}
	if conn.smtp, err = smtp.NewClient(transport, c.config.Host); err != nil {
		return nil, err
	}
	conn.raw.setReadTimeout(c.timeouts.command)
	if err = conn.smtp.Hello(heloName); err != nil || c.config.TLS != TLSStartTLS {
		return conn, err
	}
	if offered, _ := conn.smtp.Extension("STARTTLS"); !offered {
		return nil, errors.New("it does not offer STARTTLS")
	}
	conn.raw.setReadTimeout(c.timeouts.command)
	return conn, conn.smtp.StartTLS(c.tlsConfig())
}

// newDialer connects to the relay and to its mailbox.
func (c *Channel) newDialer() *sink.Dialer {
	return &sink.Dialer{Resolver: c.config.Resolver, Timeout: dialTimeout}
}

// sendMail sends a mail, and returns the relay's last reply and how far the mail got. If one of the
// recipients is refused, nobody gets the mail: so it can be sent again, and reaches nobody twice.
func (c *connection) sendMail(
	m *gomail.Msg, from string, to []string, timeouts *smtpTimeouts,
) (response, stage string, err error) {
	c.raw.setReadTimeout(timeouts.command)
	if err = c.smtp.Mail(message.SMTPPath(from)); err != nil {
		return "", stageMailFrom, err
	}
	for _, address := range to {
		c.raw.setReadTimeout(timeouts.command)
		if err = c.smtp.Rcpt(message.SMTPPath(address)); err != nil {
			return "", stageRcptTo, err
		}
	}
	c.raw.setReadTimeout(timeouts.dataInitiation)
	content, err := c.smtp.Data()
	if err == nil {
		_, err = m.WriteTo(content)
	}
	if err != nil {
		return "", stageData, err
	}
	c.raw.setReadTimeout(timeouts.dataTermination)
	if err = content.Close(); err != nil {
		return "", stageEndOfData, err
	}
	return content.(*smtp.DataCloser).ServerResponse(), stageEndOfData, nil
}

// reset ends a mail that was refused. It returns false if the connection can't be used any more.
func (c *connection) reset(timeouts *smtpTimeouts) bool {
	c.raw.setReadTimeout(timeouts.command)
	return c.smtp.Reset() == nil
}

var errPlaintextToPublicHost = errors.New("channels.email.tls is none, which is for a relay on this machine or a private network: " +
	"write starttls or implicit")

// requirePrivateAddr refuses public addresses, to which mail must not go in clear text.
func requirePrivateAddr(to netip.AddrPort, _ netip.Addr) error {
	if ssrf.New(ssrf.WithAnyPort()).SafeAddr(to.Addr().Unmap().WithZone("")) == nil {
		return errPlaintextToPublicHost
	}
	return nil
}

func (c *Channel) tlsConfig() *tls.Config {
	config := cmp.Or(c.config.TLSConfig.Clone(), sink.ClientTLSConfig())
	config.ServerName = c.config.Host
	return config
}

// close closes the connection, with a short goodbye if politely is set.
func (c *connection) close(sendQuit bool) {
	if sendQuit {
		c.raw.writeTimeout = quitTimeout
		c.raw.setReadTimeout(quitTimeout)
		_ = c.smtp.Quit()
	}
	_ = c.raw.Close()
}

// heloName returns the name with which the appliance greets the relay. Relays refuse a name without
// a domain. The machine's full name is often in /etc/hosts or in DNS. If it has none, as in many
// containers, it gets the sender's domain.
func (c *Channel) heloName(ctx context.Context) (string, error) {
	if c.config.HeloName != "" {
		return c.config.HeloName, nil
	}
	host, err := os.Hostname()
	if err != nil {
		return "", fmt.Errorf("find the name of this machine; set channels.email.helo_name: %w", err)
	}
	_, domain, _ := strings.Cut(c.from.Address, "@")
	return qualifyHostname(ctx, c.config.Resolver, host, domain), nil
}

func qualifyHostname(ctx context.Context, resolver *sink.Resolver, host, domain string) string {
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

// isFQDN reports whether a name has a domain that means something to others.
func isFQDN(host string) bool {
	return strings.Contains(strings.Trim(host, "."), ".") &&
		!strings.HasPrefix(host, "localhost.") && !strings.HasSuffix(host, ".localdomain")
}

// jsonTransport labels every response as JSON, which is what RFC 6749 §5.1 requires of a token
// endpoint. Package oauth2 would parse JSON that is labeled text/plain as a form.
type jsonTransport struct{ base http.RoundTripper }

func (t jsonTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	resp, err := t.base.RoundTrip(req)
	if err == nil {
		resp.Header.Set("Content-Type", "application/json")
	}
	return resp, err
}

// tokenError converts an error response of the token endpoint. A 5xx or 429 status becomes the SMTP
// reply 454 (temporary authentication failure, RFC 4954 §6), so that the message is retried. The
// result never wraps the *oauth2.RetrieveError, whose message can quote the whole response body,
// and with it any secret that the endpoint echoes.
func tokenError(err error) error {
	rejected, ok := errors.AsType[*oauth2.RetrieveError](err)
	if !ok {
		return err
	}
	resp := rejected.Response
	if resp.StatusCode >= 500 || resp.StatusCode == http.StatusTooManyRequests {
		return &textproto.Error{Code: 454, Msg: "the token endpoint answered " + resp.Status}
	}
	var body struct {
		Error       jsontext.Value `json:"error"` // a string or, from some providers, an object
		Description string         `json:"error_description"`
	}
	_ = json.Unmarshal(rejected.Body, &body, jsontext.AllowDuplicateNames(true)) // both are optional
	return fmt.Errorf("the token endpoint answered %s: %s %s", resp.Status, body.Error, body.Description)
}
