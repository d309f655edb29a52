package email

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/emersion/go-imap/v2"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

func ignoreParseResult([]Report, error) {}

// A report about one of Forebay's emails is handled once and then deleted from the mailbox.
// Ordinary emails stay in the mailbox, and so does a report that could not be handled yet.
func TestReadMailbox(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		mailbox := fakes.NewIMAPServer(t)
		c := newTestChannel(t, Config{Settings: Settings{
			From: fromAddress, IMAPAddress: mailbox.Address, Username: fakes.SMTPUser, Password: fakes.SMTPPassword,
		},
			TLSConfig: mailbox.ClientTLSConfig()})
		var got []string
		readMailbox := func(handlerErr error) error {
			t.Helper()
			got = nil
			return c.ReadMailbox(t.Context(), ignoreParseResult, func(_ context.Context, r Report) error {
				got = append(got, r.Address)
				return handlerErr
			})
		}
		check := func(label string, wantTotal, wantUnread uint32, want ...string) {
			t.Helper()
			if a, u := mailbox.MessageCounts(t); a != wantTotal || u != wantUnread || !slices.Equal(got, want) {
				t.Errorf("%s: got %d emails, %d unread, handled %q; want %d, %d, %q",
					label, a, u, got, wantTotal, wantUnread, want)
			}
		}
		if err := readMailbox(nil); err != nil {
			t.Fatal(err)
		}
		check("empty", 0, 0)
		mailbox.Deliver(t, "From: a@example.org\nSubject: Re: Hello\n\nThank you!\n")
		// Pad the bounce to about 1.5 MB, which is more than maxReportBytes.
		mailbox.Deliver(t, strings.Replace(timeoutBounce, "--RAA14128.773615765/CS.UTK.EDU--",
			strings.Repeat("a long line of the mail that came back\r\n", 40_000), 1))
		mailbox.Deliver(t, abuseReport)
		errStoreDown := fmt.Errorf("the store is down: %w", message.ErrUnavailable)
		if err := readMailbox(errStoreDown); !errors.Is(err, errStoreDown) {
			t.Errorf("got %v, want the handler's error", err)
		}
		check("while the store is down", 3, 3, "louisl@larry.slip.umd.edu")
		for _, want := range [][]string{{"louisl@larry.slip.umd.edu", "user@example.com"}, nil} {
			if err := readMailbox(nil); err != nil {
				t.Fatal(err)
			}
			check("afterwards", 1, 1, want...)
		}
		c.CloseMailbox()
		c.config.Password = "wrong"
		if err := readMailbox(nil); err == nil || strings.Contains(err.Error(), "wrong") {
			t.Errorf("wrong password: got %v, want an error that does not contain the password", err)
		}
	})
}

// If the handler rejects a report permanently, the email that contained the report must not be read
// again. That email must not block later emails either. The same holds for a panic.
func TestReadMailboxContinuesAfterErrorOrPanic(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		mailbox := fakes.NewIMAPServer(t)
		c := newTestChannel(t, Config{Settings: Settings{
			From: fromAddress, IMAPAddress: mailbox.Address, Username: fakes.SMTPUser, Password: fakes.SMTPPassword,
		},
			TLSConfig: mailbox.ClientTLSConfig()})
		mailbox.Deliver(t, timeoutBounce)
		mailbox.Deliver(t, abuseReport)
		var got []string
		errRejected := errors.New("the store rejected the report")
		handle := func(_ context.Context, r Report) error {
			got = append(got, r.Address)
			if r.Address == "louisl@larry.slip.umd.edu" {
				return errRejected
			}
			return nil
		}
		if err := c.ReadMailbox(t.Context(), ignoreParseResult, handle); !errors.Is(err, errRejected) {
			t.Errorf("got %v, want the handler's error", err)
		}
		if emailCount, unreadCount := mailbox.MessageCounts(t); emailCount != 1 || unreadCount != 0 || len(got) != 2 {
			t.Errorf("got %d emails, %d unread, handled %q; want 1, 0 and two reports", emailCount, unreadCount, got)
		}

		mailbox.Deliver(t, abuseReport)
		for _, wantErr := range []bool{true, false} {
			err := c.ReadMailbox(t.Context(), ignoreParseResult, func(context.Context, Report) error { panic("bug") })
			if (err != nil) != wantErr {
				t.Errorf("got %v, want an error only from the first poll", err)
			}
		}
		if emailCount, unreadCount := mailbox.MessageCounts(t); emailCount != 2 || unreadCount != 0 {
			t.Errorf("after a panic: got %d emails, %d unread; want 2 and 0", emailCount, unreadCount)
		}
	})
}

func TestReportThatWasNotAppliedIsNotDeleted(t *testing.T) {
	for result, want := range map[error][2]int{
		nil: {0, 0}, message.ErrNotFound: {1, 0}, ErrOtherRecipient: {1, 0}, ErrUntrustedMailbox: {1, 1},
	} {
		sim.Run(t, func(t *testing.T) {
			mailbox := fakes.NewIMAPServer(t)
			c := newTestChannel(t, Config{TLSConfig: mailbox.ClientTLSConfig(), Settings: Settings{
				From: fromAddress, IMAPAddress: mailbox.Address, Username: fakes.SMTPUser, Password: fakes.SMTPPassword,
			}})
			mailbox.Deliver(t, abuseReport)

			err := c.ReadMailbox(t.Context(), ignoreParseResult, func(context.Context, Report) error { return result })
			emails, unread := mailbox.MessageCounts(t)
			if err != nil || int(emails) != want[0] || int(unread) != want[1] {
				t.Errorf("after %v: got %d emails, %d unread and %v; want %v", result, emails, unread, err, want)
			}
		})
	}
}

// ReadMailbox passes a bounce in an unknown format to its callback only once, and leaves the bounce
// in the mailbox for an operator.
func TestReadMailboxPassesUnreadableBounceToCallbackOnce(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		mailbox := fakes.NewIMAPServer(t)
		c := newTestChannel(t, Config{Settings: Settings{
			From: fromAddress, IMAPAddress: mailbox.Address, Username: fakes.SMTPUser, Password: fakes.SMTPPassword,
		},
			TLSConfig: mailbox.ClientTLSConfig()})
		mailbox.Deliver(t, plainTextBounce)
		var parseErrs []error
		for range 2 {
			if err := c.ReadMailbox(t.Context(), func(_ []Report, err error) {
				parseErrs = append(parseErrs, err)
			}, nil); err != nil {
				t.Fatal(err)
			}
		}
		if emailCount, _ := mailbox.MessageCounts(t); emailCount != 1 || len(parseErrs) != 1 ||
			!errors.Is(parseErrs[0], ErrUnreadableReport) {
			t.Errorf("got %d emails and the errors %v; want one email and ErrUnreadableReport", emailCount, parseErrs)
		}
	})
}

// ReadMailbox gives up on an IMAP server that never stops sending.
func TestReadMailboxStopsOnEndlessResponse(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		certServer := sim.NewTLSServer(t, nil) // only used for its certificate
		l := tls.NewListener(sim.Listen(t), certServer.TLS)
		defer l.Close()
		sentBytes := make(chan int, 1)
		go func() {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			defer conn.Close()
			total := 0
			for line := "* OK ready\r\n"; err == nil; line = "* OK " + strings.Repeat("x", 10_000) + "\r\n" {
				_, err = io.WriteString(conn, line)
				total += len(line)
			}
			sentBytes <- total
		}()
		roots := x509.NewCertPool()
		roots.AddCert(certServer.Certificate())
		c := newTestChannel(t,
			Config{Settings: Settings{From: fromAddress, IMAPAddress: l.Addr().String(), Username: "a", Password: "b"},
				TLSConfig: &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}})
		if err := c.ReadMailbox(t.Context(), ignoreParseResult, nil); err == nil {
			t.Error("no error")
		}
		if total := <-sentBytes; total > 2*maxIMAPResponseBytes {
			t.Errorf("%d bytes were read", total)
		}
	})
}

// Microsoft 365 requires OAuth (XOAUTH2) for IMAP. A token that it rejects, at the login or for the
// inbox, is not used again, although it has not expired.
func TestReadMailboxWithOAuth(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		mailbox, issuedTokenCount := fakes.NewIMAPServer(t), 0
		tokenEndpoint := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			issuedTokenCount++
			_, _ = io.WriteString(w, fmt.Sprintf(`{"access_token":"token-%d","expires_in":3599}`, issuedTokenCount))
		}))
		defer tokenEndpoint.Close()
		c := newTestChannel(t, Config{Settings: Settings{
			From: fromAddress, IMAPAddress: mailbox.Address, Username: fakes.SMTPUser,
			OAuth: OAuth{TokenURL: tokenEndpoint.URL, ClientID: "client"},
		},
			TLSConfig:           mailbox.ClientTLSConfig(),
			OAuthTokenTransport: &http.Transport{DialContext: sim.Dialer(t), DisableKeepAlives: true}})
		mailbox.Deliver(t, abuseReport)
		for i, validToken := range []string{"another", "token-2", "token-3"} {
			mailbox.OAuthToken.Store(&validToken)
			mailbox.RefusesInbox.Store(i == 1)
			wantSuccess := i == 2
			if err := c.ReadMailbox(t.Context(), ignoreParseResult, func(context.Context, Report) error {
				return nil
			}); wantSuccess != (err == nil) {
				t.Errorf("token %d: %v", issuedTokenCount, err)
			}
		}
		if emailCount, _ := mailbox.MessageCounts(t); emailCount != 0 {
			t.Error("the report is still in the mailbox")
		}
	})
}

func TestMailboxConnectionIsKeptBetweenPolls(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		mailbox := fakes.NewIMAPServer(t)
		c := newMailboxChannel(t, mailbox.Address, mailbox.ClientTLSConfig())
		check := func(step string, wantTotal, wantOpen int32) {
			t.Helper()
			synctest.Wait()
			total, open := mailbox.Connections.Load(), mailbox.OpenConnections.Load()
			if total != wantTotal || open != wantOpen {
				t.Errorf("%s: got %d connections, %d open; want %d, %d", step, total, open, wantTotal, wantOpen)
			}
		}

		for range 15 {
			readOneReport(t, c, mailbox)
			time.Sleep(time.Minute)
		}
		check("polling", 1, 1)

		mailbox.EndSession()
		readOneReport(t, c, mailbox)
		check("after the server has ended the session", 2, 1)

		c.CloseMailbox()
		check("after CloseMailbox", 2, 0)

		readOneReport(t, c, mailbox)
		_ = c.Close()
		check("after Close", 3, 0)

		readOneReport(t, c, mailbox)
		check("after a poll that a reload has overtaken", 4, 0)
	})
}

// readOneReport delivers a report, and checks that the next poll handles it.
func readOneReport(t *testing.T, c *Channel, mailbox *fakes.IMAPServer) {
	t.Helper()
	mailbox.Deliver(t, abuseReport)
	count := 0
	err := c.ReadMailbox(t.Context(), ignoreParseResult, func(context.Context, Report) error {
		count++
		return nil
	})
	if err != nil || count != 1 {
		t.Errorf("handled %d reports, want 1: %v", count, err)
	}
}

func TestReportIsFoundAfterUIDsStartOver(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		mailbox := fakes.NewIMAPServer(t)
		c := newMailboxChannel(t, mailbox.Address, mailbox.ClientTLSConfig())
		readOneReport(t, c, mailbox)
		mailbox.RecreateInbox(t)
		readOneReport(t, c, mailbox)
	})
}

func TestReportIsFoundBehindManyUnreadEmails(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		mailbox := fakes.NewIMAPServer(t)
		for range 2*headerBatchSize + 1 {
			mailbox.Deliver(t, "From: a@example.org\nSubject: Out of office\n\nI am away.\n")
		}
		readOneReport(t, newMailboxChannel(t, mailbox.Address, mailbox.ClientTLSConfig()), mailbox)
	})
}

func TestEmailThatCannotBeFetchedIsRetriedAndBlocksNoOther(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		mailbox := fakes.NewIMAPServer(t)
		c := newMailboxChannel(t, mailbox.Address, mailbox.ClientTLSConfig())
		poll := func(step string, wantErr bool, wantDownloads int, wantReports ...string) {
			t.Helper()
			var reports []string
			downloads := 0
			err := c.ReadMailbox(t.Context(),
				func([]Report, error) {
					downloads++
					time.Sleep(maxMailboxReadDuration/4 + time.Second) // a poll has time for four emails
				},
				func(_ context.Context, r Report) error {
					reports = append(reports, r.Address)
					return nil
				})
			if (err != nil) != wantErr || downloads != wantDownloads || !slices.Equal(reports, wantReports) {
				t.Errorf("%s: got %d downloads, the reports %q and the error %v", step, downloads, reports, err)
			}
		}

		mailbox.UnreadableUID.Store(1)
		mailbox.Deliver(t, timeoutBounce)
		for range 5 {
			mailbox.Deliver(t, "From: ben@example.org\nContent-Type: multipart/mixed; boundary=b\n\nHello\n")
		}
		mailbox.Deliver(t, abuseReport)
		poll("first poll", true, 4)
		poll("second poll", true, 2, "user@example.com")
		poll("nothing new", true, 0)

		mailbox.UnreadableUID.Store(0)
		poll("readable again", false, 1, "louisl@larry.slip.umd.edu")
		poll("afterward", false, 0)

		mailbox.UnreadableUID.Store(8)
		mailbox.Deliver(t, timeoutBounce)
		poll("another unreadable email", true, 0)
		if err := c.idleIMAPConn.addFlag(8, imap.FlagSeen); err != nil {
			t.Fatal(err)
		}
		poll("after a person has marked it as read", false, 0)
	})
}

func TestHugeSearchResultIsNotExpanded(t *testing.T) {
	const last = math.MaxUint32
	found := &imap.SearchData{
		All: imap.UIDSet{{Start: last - 1, Stop: last}, {Start: 7, Stop: 0}, {Start: 1, Stop: last}},
	}
	var got []imap.UID
	for uid := range eachUID(found, 0) {
		if got = append(got, uid); len(got) == 4 {
			break
		}
	}
	if want := []imap.UID{last - 1, last, 1, 2}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
