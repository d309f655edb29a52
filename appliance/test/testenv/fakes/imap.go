package fakes

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/emersion/go-imap/v2"
	"github.com/emersion/go-imap/v2/imapserver"
	"github.com/emersion/go-imap/v2/imapserver/imapmemserver"
	"github.com/emersion/go-sasl"

	"forebay/appliance/test/testenv/sim"
)

// IMAPServer is an in-memory IMAP server that serves the mailbox of SMTPUser over TLS.
type IMAPServer struct {
	Address string
	// OAuthToken is the valid XOAUTH2 token. If it is nil, the server does not offer XOAUTH2.
	OAuthToken atomic.Pointer[string]
	// RefusesInbox lets logins succeed and SELECT fail, as Microsoft 365 does for an app without
	// access to the mailbox.
	RefusesInbox atomic.Bool
	// UnreadableUID is the UID of an email for which FETCH fails with NO. UIDs start at 1.
	UnreadableUID atomic.Uint32
	// Connections counts all connections, and OpenConnections those that have not ended.
	Connections, OpenConnections atomic.Int32

	lastConn atomic.Pointer[imapserver.Conn]

	user  *imapmemserver.User
	roots *x509.CertPool
}

// NewIMAPServer starts an IMAPServer on a loopback port. If no certificates are given, it uses a
// self-signed one.
func NewIMAPServer(t testing.TB, certificates ...tls.Certificate) *IMAPServer {
	t.Helper()
	s := &IMAPServer{user: imapmemserver.NewUser(SMTPUser, SMTPPassword), roots: x509.NewCertPool()}
	if len(certificates) == 0 {
		// Start an HTTPS test server only to borrow its certificate, which is valid for 127.0.0.1.
		certServer := sim.NewTLSServer(t, nil)
		certificates = certServer.TLS.Certificates
		s.roots.AddCert(certServer.Certificate())
		certServer.Close()
	}
	if err := s.user.Create("INBOX", nil); err != nil {
		t.Fatal(err)
	}
	server := imapserver.New(&imapserver.Options{Logger: discardLogger(),
		NewSession: func(conn *imapserver.Conn) (imapserver.Session, *imapserver.GreetingData, error) {
			s.Connections.Add(1)
			s.OpenConnections.Add(1)
			s.lastConn.Store(conn)
			return &imapSession{UserSession: imapmemserver.NewUserSession(s.user), server: s}, nil, nil
		}})
	l := tls.NewListener(sim.Listen(t), &tls.Config{Certificates: certificates, MinVersion: tls.VersionTLS12})
	s.Address = l.Addr().String()
	serveDone := make(chan struct{})
	go func() {
		defer close(serveDone)
		_ = server.Serve(l)
	}()
	t.Cleanup(func() {
		_ = server.Close()
		_ = l.Close()
		<-serveDone
	})
	return s
}

// ClientTLSConfig returns a TLS configuration that trusts the server's self-signed certificate.
func (s *IMAPServer) ClientTLSConfig() *tls.Config {
	return &tls.Config{RootCAs: s.roots, MinVersion: tls.VersionTLS12}
}

// Deliver appends an email to the inbox, converting its line endings to CRLF.
func (s *IMAPServer) Deliver(t testing.TB, email string) {
	t.Helper()
	text := strings.NewReader(strings.ReplaceAll(strings.ReplaceAll(email, "\r\n", "\n"), "\n", "\r\n"))
	if _, err := s.user.Append("INBOX", text, &imap.AppendOptions{}); err != nil {
		t.Fatal(err)
	}
}

// MessageCounts returns the total and unread number of emails in the inbox.
func (s *IMAPServer) MessageCounts(t testing.TB) (total, unread uint32) {
	t.Helper()
	status, err := s.user.Status("INBOX", &imap.StatusOptions{NumMessages: true, NumUnseen: true})
	if err != nil {
		t.Fatal(err)
	}
	return *status.NumMessages, *status.NumUnseen
}

// EndSession closes the latest connection, as a server does when its OAuth token expires.
func (s *IMAPServer) EndSession() { _ = s.lastConn.Load().Bye("Session invalidated") }

// RecreateInbox empties the inbox, and makes its UIDs start over.
func (s *IMAPServer) RecreateInbox(t testing.TB) {
	t.Helper()
	if err := errors.Join(s.user.Delete("INBOX"), s.user.Create("INBOX", nil)); err != nil {
		t.Fatal(err)
	}
}

type imapSession struct {
	*imapmemserver.UserSession
	server             *IMAPServer
	errorChallengeSent bool // the client has been sent the XOAUTH2 error for an invalid token
}

func (s *imapSession) Select(name string, options *imap.SelectOptions) (*imap.SelectData, error) {
	if s.server.RefusesInbox.Load() {
		return nil, &imap.Error{Type: imap.StatusResponseTypeBad, Text: "User is authenticated but not connected."}
	}
	return s.UserSession.Select(name, options)
}

func (s *imapSession) Fetch(w *imapserver.FetchWriter, set imap.NumSet, options *imap.FetchOptions) error {
	if uids, _ := set.(imap.UIDSet); uids.Contains(imap.UID(s.server.UnreadableUID.Load())) {
		return &imap.Error{Type: imap.StatusResponseTypeNo, Text: "Some messages could not be fetched."}
	}
	return s.UserSession.Fetch(w, set, options)
}

func (s *imapSession) Close() error {
	s.server.OpenConnections.Add(-1)
	return s.UserSession.Close()
}

func (s *imapSession) AuthenticateMechanisms() []string {
	if s.server.OAuthToken.Load() == nil {
		return nil
	}
	return []string{"XOAUTH2"}
}

func (s *imapSession) Authenticate(string) (sasl.Server, error) { return s, nil }

// Next implements sasl.Server for XOAUTH2. It behaves like xoauth2Server, its SMTP counterpart.
func (s *imapSession) Next(response []byte) (challenge []byte, done bool, err error) {
	token, hasPrefix := strings.CutPrefix(string(response), "user="+SMTPUser+"\x01auth=Bearer ")
	switch {
	case s.errorChallengeSent:
		return nil, true, imapserver.ErrAuthFailed
	case len(response) == 0:
		return []byte{}, false, nil
	case !hasPrefix || strings.TrimSuffix(token, "\x01\x01") != *s.server.OAuthToken.Load():
		s.errorChallengeSent = true
		return []byte(`{"status":"400","schemes":"Bearer","scope":"https://mail.google.com/"}`), false, nil
	}
	return nil, true, nil
}
