package fakes

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	netmail "net/mail"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/emersion/go-sasl"
	"github.com/emersion/go-smtp"

	"forebay/appliance/test/testenv/fakes/step"
	"forebay/appliance/test/testenv/sim"
)

// The credentials that the test SMTP and IMAP servers accept.
const (
	SMTPUser     = "forebay"
	SMTPPassword = "correct horse"
)

// Faults that SMTPServer can inject.
//
// In addition to these constants, a fault can have the form "STAGE CODE" or "STAGE CODE ENHANCED",
// such as "rcpt 550 5.1.1". The server then replies with that code at that stage. STAGE is greet,
// auth, mail, rcpt or data (the reply to the final dot).
//
// Put FaultHangAtHelo and the faults for the stages greet, auth and mail in
// SMTPServer.ConnFaultRules. Put all other faults in SMTPServer.FaultRules.
const (
	// Closes the connection instead of replying to RCPT.
	FaultDropAtRcpt Fault = "drop at rcpt"
	// Closes the connection partway through the email.
	FaultDropInBody    Fault = "drop in body"
	FaultDropAfterData Fault = "drop after data" // accepts the email and closes without replying
	FaultHangAfterData Fault = "hang after data" // accepts the email and never replies
	// FaultDropAfterReply makes the server accept the email, reply, and close the connection
	// immediately.
	FaultDropAfterReply Fault = "drop after reply"
	// FaultHangAtHelo makes the server never reply to EHLO or HELO.
	FaultHangAtHelo Fault = "hang at helo"
)

// SMTPServer is a fake SMTP relay with fault injection.
type SMTPServer struct {
	DeliveryLog
	responseDelayer
	FaultRules       *FaultRules // evaluated for each RCPT command
	ConnFaultRules   *FaultRules // evaluated for each new connection
	MaxEmailsPerConn int         // after this many emails, reply 421 and close; 0 means no limit

	server         *smtp.Server
	tlsConfig      *tls.Config
	roots          *x509.CertPool
	addr           *net.TCPAddr
	done           chan struct{}
	mu             sync.Mutex
	connCount      int
	recentEmails   []Email  // the most recent emails, at most 100
	authMechanisms []string // the SASL mechanisms that clients have tried
}

// Email is an email that SMTPServer has accepted.
type Email struct {
	From, To     string // the SMTP envelope addresses; To is a space-separated list
	UsesSMTPUTF8 bool   // the client requested SMTPUTF8
	Text         string
}

// SMTPOptions configures the features and behavior of an SMTPServer.
type SMTPOptions struct {
	ImplicitTLS             bool     // use TLS from the first byte instead of STARTTLS
	NoTLS                   bool     // do not support TLS
	NoAuth                  bool     // do not require authentication
	NoUTF8                  bool     // do not offer SMTPUTF8
	RejectingSASLMechanisms []string // SASL mechanisms that are offered besides PLAIN but always fail
	// StepFault injects a fault at one SMTP command or reply. It has no effect once TLS has
	// started.
	StepFault step.Fault
	ConnLimit ConnLimit // needs NoTLS
	// ValidateToken reports whether an XOAUTH2 token is valid. If this field is set, XOAUTH2 is the
	// only authentication mechanism that the server offers. Otherwise clients authenticate with a
	// password.
	ValidateToken func(token string) bool
}

// ConnLimit makes an SMTPServer reject a command on every connection that has had a number of
// them, and stay connected. RSET does not lift the limit. Stalwart does so with DATA; see
// https://stalw.art/docs/mta/inbound/data. The zero value is no limit.
type ConnLimit struct {
	Command string // MAIL, RCPT or DATA
	Count   int
	Reply   string // such as "452 4.4.5 Maximum number of messages per session exceeded."
}

// NewSMTPServer starts an SMTPServer on a loopback port and stops it when the test ends.
func NewSMTPServer(t testing.TB, opts SMTPOptions, rules, connRules *FaultRules) *SMTPServer {
	t.Helper()
	s := &SMTPServer{FaultRules: rules, ConnFaultRules: connRules, done: make(chan struct{})}
	// This server is started only for its certificate, which is valid for 127.0.0.1.
	certServer := sim.NewTLSServer(t, nil)
	s.tlsConfig = &tls.Config{Certificates: certServer.TLS.Certificates, MinVersion: tls.VersionTLS12}
	s.roots = x509.NewCertPool()
	s.roots.AddCert(certServer.Certificate())
	certServer.Close()
	s.server = smtp.NewServer(smtp.BackendFunc(func(c *smtp.Conn) (smtp.Session, error) {
		return s.newSession(c, opts)
	}))
	s.server.Domain = "relay.test"
	s.server.EnableSMTPUTF8 = !opts.NoUTF8
	s.server.AllowInsecureAuth = opts.NoTLS
	s.server.MaxMessageBytes = 64 << 20
	s.server.MaxRecipients = 50
	s.server.ErrorLog = discardLogger()
	l := sim.Listen(t)
	s.addr = l.Addr().(*net.TCPAddr)
	l = &smtpListener{Listener: l, server: s, stepFault: opts.StepFault, limit: opts.ConnLimit}
	switch {
	case opts.ImplicitTLS:
		l = tls.NewListener(l, s.tlsConfig)
	case !opts.NoTLS:
		s.server.TLSConfig = s.tlsConfig
	}
	serveErr := make(chan error, 1)
	go func() { serveErr <- s.server.Serve(l) }()
	t.Cleanup(func() {
		close(s.done)
		_ = s.server.Close()
		// Close the listener explicitly, because s.server.Close closes it only if Serve has already
		// started.
		_ = l.Close()
		if err := <-serveErr; err != nil && !errors.Is(err, smtp.ErrServerClosed) && !errors.Is(err, net.ErrClosed) {
			t.Error(err)
		}
	})
	return s
}

// Host returns the IP address that the server listens on.
func (s *SMTPServer) Host() string { return s.addr.IP.String() }

// Port returns the port that the server listens on.
func (s *SMTPServer) Port() int { return s.addr.Port }

// ClientTLSConfig returns a TLS configuration that trusts the server's certificate.
func (s *SMTPServer) ClientTLSConfig() *tls.Config {
	return &tls.Config{RootCAs: s.roots, MinVersion: tls.VersionTLS12}
}

// ConnectionCount returns the total number of connections accepted so far.
func (s *SMTPServer) ConnectionCount() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.connCount
}

// AuthMechanismsTried returns the SASL mechanisms that clients have tried, in order.
func (s *SMTPServer) AuthMechanismsTried() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.authMechanisms)
}

// RecentEmails returns the last 100 accepted emails, oldest first.
func (s *SMTPServer) RecentEmails() []Email {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]Email(nil), s.recentEmails...)
}

// smtpListener picks a fault from ConnFaultRules for each new connection. It injects the faults
// that affect the SMTP greeting.
type smtpListener struct {
	net.Listener
	server    *SMTPServer
	stepFault step.Fault
	limit     ConnLimit
}

func (l *smtpListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		l.server.mu.Lock()
		l.server.connCount++
		l.server.mu.Unlock()
		fault := l.server.ConnFaultRules.nextFault("")
		if e := smtpErrorForFault(fault, "greet"); e != nil {
			_, _ = fmt.Fprintf(conn, "%d %s\r\n", e.Code, e.Message)
			_ = conn.Close()
			continue
		}
		conn = step.WrapWithFault(conn, l.stepFault, l.server.done)
		return &smtpConn{Conn: conn, fault: fault, limit: l.limit}, nil
	}
}

// smtpConn is a connection together with the fault to inject into it. The listener chooses the
// fault, and the SMTP session applies it.
type smtpConn struct {
	net.Conn
	fault Fault
	limit ConnLimit // its Count is what remains
}

// Read answers the commands beyond c.limit itself, because package smtp has no hook for DATA.
func (c *smtpConn) Read(p []byte) (int, error) {
	for {
		n, err := c.Conn.Read(p)
		if c.limit.Command == "" || !bytes.HasPrefix(p[:n], []byte(c.limit.Command)) {
			return n, err
		}
		if c.limit.Count > 0 {
			c.limit.Count--
			return n, err
		}
		if _, err := io.WriteString(c.Conn, c.limit.Reply+"\r\n"); err != nil {
			return 0, err
		}
	}
}

// smtpErrorForFault returns the reply for a fault of the form "STAGE CODE [ENHANCED]", or nil if
// the fault does not apply to stage.
func smtpErrorForFault(fault Fault, stage string) *smtp.SMTPError {
	rest, ok := strings.CutPrefix(string(fault), stage+" ")
	if !ok {
		return nil
	}
	text, enhanced, _ := strings.Cut(rest, " ")
	code, err := strconv.Atoi(text)
	if err != nil {
		return nil
	}
	e := &smtp.SMTPError{Code: code, EnhancedCode: smtp.NoEnhancedCode, Message: "fault injected " +
		"by the test"}
	if enhanced != "" {
		if _, err := fmt.Sscanf(enhanced, "%d.%d.%d",
			&e.EnhancedCode[0], &e.EnhancedCode[1], &e.EnhancedCode[2]); err != nil {
			panic("fakes: unknown fault: " + string(fault))
		}
	}
	return e
}

type smtpSession struct {
	server        *SMTPServer
	conn          *smtp.Conn
	opts          SMTPOptions
	connFault     Fault // the fault that ConnFaultRules selected for this connection
	authenticated bool
	emailCount    int

	from, to     string
	usesSMTPUTF8 bool
	emailFault   Fault
}

func (s *SMTPServer) newSession(c *smtp.Conn, opts SMTPOptions) (smtp.Session, error) {
	session := &smtpSession{server: s, conn: c, opts: opts, authenticated: opts.NoAuth}
	netConn := c.Conn()
	if tlsConn, ok := netConn.(*tls.Conn); ok {
		netConn = tlsConn.NetConn()
	}
	if conn, ok := netConn.(*smtpConn); ok {
		session.connFault = conn.fault
	}
	if session.connFault == FaultHangAtHelo {
		<-s.done
	}
	return session, nil
}

// dropConnection closes the connection without sending a reply.
func (s *smtpSession) dropConnection() error {
	_ = s.conn.Conn().Close()
	return errors.New("connection dropped")
}

func (s *smtpSession) AuthMechanisms() []string {
	if s.opts.NoAuth {
		return nil
	}
	if s.opts.ValidateToken != nil {
		return []string{"XOAUTH2"}
	}
	return append([]string{sasl.Plain}, s.opts.RejectingSASLMechanisms...)
}

// rejectingSASLMechanism is a SASL mechanism that the server offers but that rejects every client.
type rejectingSASLMechanism struct{}

func (rejectingSASLMechanism) Next([]byte) (challenge []byte, done bool, err error) {
	return nil, true, &smtp.SMTPError{
		Code: 535, EnhancedCode: smtp.EnhancedCode{5, 7, 8}, Message: "no secret in the database",
	}
}

// xoauth2Server is the server side of XOAUTH2, as documented by Google and Microsoft. For an
// invalid token it first sends an error challenge, and rejects the login after the client's empty
// response.
type xoauth2Server struct {
	*smtpSession
	errorChallengeSent bool
}

// Next implements sasl.Server.
func (x *xoauth2Server) Next(response []byte) (challenge []byte, done bool, err error) {
	rest, hasPrefix := strings.CutPrefix(string(response), "user="+SMTPUser+"\x01auth=Bearer ")
	token, hasSuffix := strings.CutSuffix(rest, "\x01\x01")
	switch {
	case x.errorChallengeSent:
		return nil, true, &smtp.SMTPError{
			Code: 535, EnhancedCode: smtp.EnhancedCode{5, 7, 8}, Message: "Username and Password not accepted.",
		}
	case len(response) == 0 && !hasPrefix: // the client sent AUTH without a SASL initial response
		return []byte{}, false, nil
	case !hasPrefix || !hasSuffix || !x.opts.ValidateToken(token):
		x.errorChallengeSent = true
		return []byte(`{"status":"400","schemes":"Bearer","scope":"https://mail.google.com/"}`), false, nil
	}
	x.authenticated = true
	return nil, true, nil
}

func (s *smtpSession) Auth(mechanism string) (sasl.Server, error) {
	s.server.mu.Lock()
	s.server.authMechanisms = append(s.server.authMechanisms, mechanism)
	s.server.mu.Unlock()
	if slices.Contains(s.opts.RejectingSASLMechanisms, mechanism) {
		return rejectingSASLMechanism{}, nil
	}
	if s.opts.ValidateToken != nil {
		return &xoauth2Server{smtpSession: s}, nil
	}
	return sasl.NewPlainServer(func(_, user, password string) error {
		if e := smtpErrorForFault(s.connFault, "auth"); e != nil {
			return e
		}
		if user != SMTPUser || password != SMTPPassword {
			return &smtp.SMTPError{Code: 535, EnhancedCode: smtp.EnhancedCode{5, 7, 8}, Message: "bad credentials"}
		}
		s.authenticated = true
		return nil
	}), nil
}

func (s *smtpSession) Reset() { s.from, s.to, s.emailFault = "", "", "" }

func (s *smtpSession) Logout() error { return nil }

func (s *smtpSession) Mail(from string, opts *smtp.MailOptions) error {
	if _, encrypted := s.conn.TLSConnectionState(); !encrypted && !s.opts.NoTLS {
		s.server.recordViolation("email sent without TLS")
		return &smtp.SMTPError{Code: 530, EnhancedCode: smtp.EnhancedCode{5, 7, 0}, Message: "STARTTLS first"}
	}
	if !s.authenticated {
		return &smtp.SMTPError{Code: 530, EnhancedCode: smtp.EnhancedCode{5, 7, 0}, Message: "log in first"}
	}
	if e := smtpErrorForFault(s.connFault, "mail"); e != nil {
		return e
	}
	if s.server.MaxEmailsPerConn > 0 && s.emailCount >= s.server.MaxEmailsPerConn {
		_, _ = io.WriteString(s.conn.Conn(), "421 4.7.0 enough\r\n")
		return s.dropConnection()
	}
	s.from, s.usesSMTPUTF8 = from, opts.UTF8
	return nil
}

func (s *smtpSession) Rcpt(to string, _ *smtp.RcptOptions) error {
	s.server.delay(s.server.done)
	s.emailFault = s.server.FaultRules.nextFault(to)
	if s.emailFault == FaultDropAtRcpt {
		return s.dropConnection()
	}
	if e := smtpErrorForFault(s.emailFault, "rcpt"); e != nil {
		return e
	}
	s.to = strings.TrimSpace(s.to + " " + to)
	return nil
}

func (s *smtpSession) Data(r io.Reader) error {
	if s.emailFault == FaultDropInBody {
		_, _ = io.ReadFull(r, make([]byte, 100))
		return s.dropConnection()
	}
	text, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	if e := smtpErrorForFault(s.emailFault, "data"); e != nil {
		return e
	}
	id, violation := validateEmail(string(text))
	if violation != "" {
		s.server.recordViolation("%s", violation)
		return &smtp.SMTPError{Code: 554, EnhancedCode: smtp.EnhancedCode{5, 6, 0}, Message: violation}
	}
	s.emailCount++
	s.server.recordEmail(id, Email{From: s.from, To: s.to, UsesSMTPUTF8: s.usesSMTPUTF8, Text: string(text)})
	switch s.emailFault {
	case FaultDropAfterData:
		return s.dropConnection()
	case FaultHangAfterData:
		<-s.server.done
	case FaultDropAfterReply:
		_, _ = io.WriteString(s.conn.Conn(), "250 2.0.0 Ok: queued as LAST\r\n")
		return s.dropConnection()
	}
	return &smtp.SMTPError{
		Code: 250, EnhancedCode: smtp.EnhancedCode{2, 0, 0},
		Message: "Ok: queued as Q" + strconv.Itoa(s.server.TotalAccepted()),
	}
}

func (s *SMTPServer) recordEmail(id string, m Email) {
	s.recordAcceptedID(id)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.recentEmails = append(s.recentEmails, m); len(s.recentEmails) > 100 {
		s.recentEmails = s.recentEmails[1:]
	}
}

// validateEmail checks an email's headers and line lengths. It returns the Forebay message ID from
// the Message-ID header, or a description of the first violation.
func validateEmail(text string) (id, violation string) {
	m, err := netmail.ReadMessage(strings.NewReader(text))
	if err != nil {
		return "", "malformed email: " + err.Error()
	}
	for _, name := range []string{"Message-Id", "Date", "From", "To", "Subject", "Mime-Version", "Content-Type"} {
		if len(m.Header[name]) != 1 {
			return "", fmt.Sprintf("got %d %s headers, want 1", len(m.Header[name]), name)
		}
	}
	if _, err := m.Header.Date(); err != nil {
		return "", "invalid Date header: " + err.Error()
	}
	for line := range strings.SplitSeq(text, "\r\n") {
		if len(line) > 998 {
			return "", "a line is longer than 998 bytes"
		}
	}
	id, domain, ok := strings.Cut(strings.Trim(m.Header.Get("Message-Id"), "<>"), "@")
	if !ok || domain == "" {
		return "", "invalid Message-ID " + m.Header.Get("Message-Id")
	}
	return id, ""
}
