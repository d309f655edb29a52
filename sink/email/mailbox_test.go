package email

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"testing"

	"forebay/appliance/testenv/sim"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// TestReadMailbox: what came back of our mails is taken once and deleted. What people write is left there, and so is a report
// that could not be taken.
func TestReadMailbox(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		box := sinktest.NewIMAPServer(t)
		c := newChannel(t, Config{Settings: Settings{From: sender, IMAPAddress: box.Address, Username: sinktest.SMTPUser, Password: sinktest.SMTPPassword},
			TLSConfig: box.ClientTLSConfig()})
		var got []string
		read := func(taken error) error {
			t.Helper()
			got = nil
			return c.ReadMailbox(t.Context(), func(_ context.Context, r Report) error {
				got = append(got, r.Address)
				return taken
			})
		}
		check := func(what string, all, unread uint32, want ...string) {
			t.Helper()
			if a, u := box.MessageCounts(t); a != all || u != unread || !slices.Equal(got, want) {
				t.Errorf("%s: %d mails, %d unread, and %q was taken, want %d, %d, %q", what, a, u, got, all, unread, want)
			}
		}
		if err := read(nil); err != nil {
			t.Fatal(err)
		}
		check("empty", 0, 0)
		box.Deliver(t, "From: a@example.org\nSubject: Re: Hello\n\nThank you!\n")
		box.Deliver(t, strings.Replace(timedOut, "--RAA14128.773615765/CS.UTK.EDU--", strings.Repeat("a long line of the mail that came back\r\n", 40_000), 1)) // 1.5 MB
		box.Deliver(t, abuse)
		down := fmt.Errorf("the store is down: %w", message.ErrUnavailable)
		if err := read(down); !errors.Is(err, down) {
			t.Errorf("a report can't be taken: %v", err)
		}
		check("while the store is down", 3, 2, "louisl@larry.slip.umd.edu")
		for _, want := range [][]string{{"louisl@larry.slip.umd.edu", "user@example.com"}, nil} {
			if err := read(nil); err != nil {
				t.Fatal(err)
			}
			check("afterwards", 1, 0, want...)
		}
		c.config.Password = "wrong"
		if err := read(nil); err == nil || strings.Contains(err.Error(), "wrong") {
			t.Errorf("with another password: %v", err)
		}
	})
}

// TestMailboxGoesOn: a mail whose report is refused for good does not keep those after it from being read, and does not come
// again. One during which the process has ended comes once more.
func TestMailboxGoesOn(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		box := sinktest.NewIMAPServer(t)
		c := newChannel(t, Config{Settings: Settings{From: sender, IMAPAddress: box.Address, Username: sinktest.SMTPUser, Password: sinktest.SMTPPassword},
			TLSConfig: box.ClientTLSConfig()})
		box.Deliver(t, timedOut)
		box.Deliver(t, abuse)
		var got []string
		refused := errors.New("the store refuses this")
		take := func(_ context.Context, r Report) error {
			got = append(got, r.Address)
			if r.Address == "louisl@larry.slip.umd.edu" {
				return refused
			}
			return nil
		}
		if err := c.ReadMailbox(t.Context(), take); !errors.Is(err, refused) {
			t.Errorf("got %v, want that a report was refused", err)
		}
		if all, unread := box.MessageCounts(t); all != 1 || unread != 0 || len(got) != 2 {
			t.Errorf("%d mails, %d unread, %q was taken", all, unread, got)
		}
		for end := range 3 {
			if end == 0 {
				box.Deliver(t, abuse)
			}
			got = nil
			ended := make(chan struct{})
			go func() {
				defer close(ended)
				_ = c.ReadMailbox(t.Context(), func(_ context.Context, r Report) error {
					got = append(got, r.Address)
					runtime.Goexit() // as after a crash, nothing more is told to the server
					return nil
				})
			}()
			<-ended
			if want := end < 2; want != (len(got) == 1) {
				t.Errorf("time %d: %q was taken", end+1, got)
			}
		}
	})
}

// TestEndlessMailServer: a server that never stops is given up.
func TestEndlessMailServer(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		own := sim.NewTLSServer(t, nil) // for its certificate
		l := tls.NewListener(sim.Listen(t), own.TLS)
		defer l.Close()
		sent := make(chan int, 1)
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
			sent <- total
		}()
		roots := x509.NewCertPool()
		roots.AddCert(own.Certificate())
		c := newChannel(t, Config{Settings: Settings{From: sender, IMAPAddress: l.Addr().String(), Username: "a", Password: "b"},
			TLSConfig: &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}})
		if err := c.ReadMailbox(t.Context(), nil); err == nil {
			t.Error("no error")
		}
		if total := <-sent; total > 2*maxIMAPResponseBytes {
			t.Errorf("%d bytes were read", total)
		}
	})
}

// TestReadMailboxByToken: as Microsoft 365 wants it.
func TestReadMailboxByToken(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		box, given := sinktest.NewIMAPServer(t), 0
		box.OAuthToken.Store(new("token-2"))
		tokens := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			given++
			_, _ = io.WriteString(w, fmt.Sprintf(`{"access_token":"token-%d","expires_in":1}`, given))
		}))
		defer tokens.Close()
		c := newChannel(t, Config{Settings: Settings{From: sender, IMAPAddress: box.Address, Username: sinktest.SMTPUser, OAuth: OAuth{TokenURL: tokens.URL, ClientID: "client"}},
			TLSConfig: box.ClientTLSConfig(), TokenTransport: &http.Transport{DialContext: sim.Dialer(t), DisableKeepAlives: true}})
		box.Deliver(t, abuse)
		for _, good := range []bool{false, true} {
			if err := c.ReadMailbox(t.Context(), func(context.Context, Report) error { return nil }); good != (err == nil) {
				t.Errorf("token %d: %v", given, err)
			}
		}
		if all, _ := box.MessageCounts(t); all != 0 {
			t.Error("the report was not taken")
		}
	})
}
