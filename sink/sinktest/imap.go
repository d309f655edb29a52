package sinktest

import (
	"crypto/tls"
	"crypto/x509"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/emersion/go-imap/v2"
	"github.com/emersion/go-imap/v2/imapserver"
	"github.com/emersion/go-imap/v2/imapserver/imapmemserver"
	"github.com/emersion/go-sasl"

	"forebay/appliance/testenv/sim"
)

// IMAP is a server with the mailbox of SMTPUser, over TLS.
type IMAP struct {
	Address string
	// Token is the one of XOAUTH2 that is good; nil means that this is not offered.
	Token atomic.Pointer[string]

	user  *imapmemserver.User
	roots *x509.CertPool
}

// NewIMAP starts one on a loopback port, with a certificate of its own or the given one.
func NewIMAP(t testing.TB, certificates ...tls.Certificate) *IMAP {
	t.Helper()
	s := &IMAP{user: imapmemserver.NewUser(SMTPUser, SMTPPassword), roots: x509.NewCertPool()}
	if len(certificates) == 0 {
		own := sim.NewTLSServer(t, nil) // for its certificate, good for 127.0.0.1
		certificates = own.TLS.Certificates
		s.roots.AddCert(own.Certificate())
		own.Close()
	}
	if err := s.user.Create("INBOX", nil); err != nil {
		t.Fatal(err)
	}
	server := imapserver.New(&imapserver.Options{Logger: quietLog(), NewSession: func(*imapserver.Conn) (imapserver.Session, *imapserver.GreetingData, error) {
		return &imapSession{UserSession: imapmemserver.NewUserSession(s.user), server: s}, nil, nil
	}})
	l := tls.NewListener(sim.Listen(t), &tls.Config{Certificates: certificates, MinVersion: tls.VersionTLS12})
	s.Address = l.Addr().String()
	served := make(chan struct{})
	go func() {
		defer close(served)
		_ = server.Serve(l)
	}()
	t.Cleanup(func() {
		_ = server.Close()
		_ = l.Close()
		<-served
	})
	return s
}

// TLS trusts the server's own certificate.
func (s *IMAP) TLS() *tls.Config { return &tls.Config{RootCAs: s.roots, MinVersion: tls.VersionTLS12} }

// Put delivers a mail.
func (s *IMAP) Put(t testing.TB, mail string) {
	t.Helper()
	text := strings.NewReader(strings.ReplaceAll(strings.ReplaceAll(mail, "\r\n", "\n"), "\n", "\r\n"))
	if _, err := s.user.Append("INBOX", text, &imap.AppendOptions{}); err != nil {
		t.Fatal(err)
	}
}

// Holds returns how many mails there are, and how many of them are unread.
func (s *IMAP) Holds(t testing.TB) (all, unread uint32) {
	t.Helper()
	status, err := s.user.Status("INBOX", &imap.StatusOptions{NumMessages: true, NumUnseen: true})
	if err != nil {
		t.Fatal(err)
	}
	return *status.NumMessages, *status.NumUnseen
}

type imapSession struct {
	*imapmemserver.UserSession
	server *IMAP
	told   bool // that the token is not good
}

func (s *imapSession) AuthenticateMechanisms() []string {
	if s.server.Token.Load() == nil {
		return nil
	}
	return []string{"XOAUTH2"}
}

func (s *imapSession) Authenticate(string) (sasl.Server, error) { return s, nil }

// Next is the server's side of XOAUTH2: see xoauth2.
func (s *imapSession) Next(response []byte) (challenge []byte, done bool, err error) {
	token, begins := strings.CutPrefix(string(response), "user="+SMTPUser+"\x01auth=Bearer ")
	switch {
	case s.told:
		return nil, true, imapserver.ErrAuthFailed
	case len(response) == 0:
		return []byte{}, false, nil
	case !begins || strings.TrimSuffix(token, "\x01\x01") != *s.server.Token.Load():
		s.told = true
		return []byte(`{"status":"400","schemes":"Bearer","scope":"https://mail.google.com/"}`), false, nil
	}
	return nil, true, nil
}
