package simulation

import (
	"bytes"
	"context"
	"encoding/base64"
	"io"
	"log"
	"net"
	"net/http"
	"net/mail"
	"slices"
	"strings"
	"time"

	"github.com/emersion/go-smtp"
)

// relaySession is a connection to the stand-in for the mail relay.
type relaySession struct {
	vendors *vendors
	conn    *smtp.Conn
	// serverContext ends when the relay stops.
	serverContext context.Context

	recipients []string
}

// relayServer is an SMTP server that interrupts its emails in flight when it is closed.
type relayServer struct {
	*smtp.Server
	cancel              context.CancelFunc
	emailsPerConnection int
}

func (v *vendors) newRelay() relayServer {
	ctx, cancel := context.WithCancel(v.cluster.t.Context())
	server := smtp.NewServer(smtp.BackendFunc(func(conn *smtp.Conn) (smtp.Session, error) {
		return &relaySession{vendors: v, conn: conn, serverContext: ctx}, nil
	}))
	server.ErrorLog = log.New(io.Discard, "", 0) // it logs each connection that a fault breaks
	return relayServer{server, cancel, v.plan.emailsPerConnection}
}

func (s relayServer) Serve(listener net.Listener) error {
	if s.emailsPerConnection > 0 {
		listener = limitedListener{listener, s.emailsPerConnection}
	}
	return s.Server.Serve(listener)
}

func (s relayServer) Close() error {
	s.cancel()
	return s.Server.Close()
}

type limitedListener struct {
	net.Listener
	emailsPerConnection int
}

func (l limitedListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return &limitedConn{conn, l.emailsPerConnection}, err
}

// limitedConn behaves like the Stalwart mail server: once it has taken enough emails, it rejects
// each DATA command, and stays open. A session of go-smtp cannot reject that command.
type limitedConn struct {
	net.Conn
	remainingEmails int
}

func (c *limitedConn) Read(p []byte) (int, error) {
	for {
		n, err := c.Conn.Read(p)
		if string(p[:n]) != "DATA\r\n" {
			return n, err
		}
		if c.remainingEmails > 0 {
			c.remainingEmails--
			return n, err
		}

		_, err = io.WriteString(c.Conn, "452 4.4.5 Maximum number of messages per session exceeded.\r\n")
		if err != nil {
			return 0, err
		}
	}
}

func (s *relaySession) Mail(string, *smtp.MailOptions) error { return nil }
func (s *relaySession) Reset()                               { s.recipients = nil }
func (s *relaySession) Logout() error                        { return nil }

func (s *relaySession) Rcpt(address string, _ *smtp.RcptOptions) error {
	switch {
	case isGoneAddress(address):
		s.vendors.record(func(h *swarmHistory) { h.refusals = append(h.refusals, time.Now()) })
		return &smtp.SMTPError{Code: 550, EnhancedCode: smtp.EnhancedCode{5, 1, 1}, Message: "no such user"}
	case isBusyAddress(address) && time.Now().Unix()%6 < 3 && !s.vendors.isHealthy.Load():
		s.vendors.record(func(h *swarmHistory) { h.deferrals = append(h.deferrals, time.Now()) })
		return &smtp.SMTPError{Code: 452, EnhancedCode: smtp.EnhancedCode{4, 2, 2}, Message: "mailbox full"}
	}
	s.recipients = append(s.recipients, address)
	return nil
}

func (s *relaySession) Data(data io.Reader) error {
	content, err := io.ReadAll(data)
	if err != nil {
		return err
	}
	email, err := mail.ReadMessage(bytes.NewReader(content))
	if err != nil {
		return err
	}

	r := vendorRequest{route: routeEmail, text: email.Header.Get("Subject"), recipients: slices.Clone(s.recipients)}
	r.id, _, _ = strings.Cut(strings.TrimPrefix(email.Header.Get("Message-ID"), "<"), "@")
	r.fileCount = len(filter(fileNames, func(name string) bool {
		return bytes.Contains(content, base64.StdEncoding.AppendEncode(nil, []byte(fileContent(r.text, name))))
	}))

	postReport := func(status reportStatus, node uint16) bool {
		if status == reportUnsubscribed {
			return s.vendors.unsubscribe(node, strings.Trim(email.Header.Get("List-Unsubscribe"), "<>"))
		}
		return s.vendors.post(node, "/hooks/email", postmarkEvent(r, status))
	}

	switch response := s.vendors.receive(s.serverContext, r, postReport).response; {
	case response == responseLost || s.serverContext.Err() != nil:
		return s.conn.Conn().Close()
	case response == responseAccepted:
		return nil
	default:
		return smtpReplies[response]
	}
}

// postmarkEvent returns a bounce or a complaint, as in https://postmarkapp.com/developer/webhooks/webhooks-overview.
func postmarkEvent(r vendorRequest, status reportStatus) []byte {
	event := map[string]any{
		"RecordType": "Bounce", "Type": "HardBounce", "Details": "smtp;550 5.1.1 no such user",
		"Email": r.recipients[0], "Metadata": map[string]string{"forebay-id": r.id},
	}
	if status == reportOptedOut {
		event["RecordType"], event["Type"], event["Details"] = "SpamComplaint", "SpamComplaint", ""
	} else if isFullAddress(r.recipients[0]) {
		event["Type"], event["Details"] = "SoftBounce", "smtp;552 5.2.2 mailbox full"
	}
	return mustMarshal(event)
}

// unsubscribe uses a link as RFC 8058 says, and reports whether the response was definite. The link
// of an erased email gets 404.
func (v *vendors) unsubscribe(node uint16, link string) bool {
	status := v.postContent(node, link, "application/x-www-form-urlencoded", []byte("List-Unsubscribe=One-Click"))
	return status == http.StatusOK || status == http.StatusNotFound
}
