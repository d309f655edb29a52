package email

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/emersion/go-imap/v2"
	"github.com/emersion/go-imap/v2/imapclient"
	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

func newMailboxChannel(t *testing.T, address string, tlsConfig *tls.Config) *Channel {
	return newTestChannel(t, Config{TLSConfig: tlsConfig, Settings: Settings{
		From: fromAddress, IMAPAddress: address, Username: fakes.SMTPUser, Password: fakes.SMTPPassword}})
}

// The fake server lacks the extension UIDPLUS, which Dovecot has.
func TestPeoplesEmailsAreLeftAlone(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		server := fakes.NewIMAPServer(t)
		conn, err := sim.Dialer(t)(t.Context(), "tcp", server.Address)
		if err != nil {
			t.Fatal(err)
		}
		tlsConfig := server.ClientTLSConfig()
		tlsConfig.ServerName = "127.0.0.1"
		checkPeoplesEmailsAreLeftAlone(t, tls.Client(conn, tlsConfig),
			newMailboxChannel(t, server.Address, tlsConfig), false)
	})
}

// mailClient is a person's connection to the inbox.
type mailClient struct {
	*imapclient.Client
	t *testing.T
}

func (c mailClient) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c mailClient) add(name, mail string, flags ...imap.Flag) {
	c.t.Helper()
	mail = "X-Name: " + name + "\n" + strings.ReplaceAll(mail, "\r\n", "\n")
	mail = strings.ReplaceAll(mail, "\n", "\r\n")
	command := c.Append("INBOX", int64(len(mail)), &imap.AppendOptions{Flags: flags})
	_, err := io.WriteString(command, mail)
	c.must(err)
	c.must(command.Close())
	_, err = command.Wait()
	c.must(err)
}

func (c mailClient) flagsByName() map[string]string {
	c.t.Helper()
	_, err := c.Select("INBOX", &imap.SelectOptions{ReadOnly: true}).Wait()
	c.must(err)
	mails, err := c.Fetch(imap.SeqSet{{Start: 1}}, &imap.FetchOptions{Flags: true,
		BodySection: []*imap.FetchItemBodySection{{Peek: true}}}).Collect()
	c.must(err)

	flags := map[string]string{}
	for _, mail := range mails {
		name := strings.Fields(string(mail.BodySection[0].Bytes))[1]
		mail.Flags = slices.DeleteFunc(mail.Flags, func(f imap.Flag) bool { return f == `\Recent` })
		flags[name] = fmt.Sprint(slices.Sorted(slices.Values(mail.Flags)))
	}
	return flags
}

// checkPeoplesEmailsAreLeftAlone lets a person use the inbox over conn, while c polls it.
func checkPeoplesEmailsAreLeftAlone(t *testing.T, conn net.Conn, c *Channel, hasUIDPlus bool) {
	person := mailClient{imapclient.New(conn, nil), t}
	defer person.Close()
	person.must(person.Login(fakes.SMTPUser, fakes.SMTPPassword).Wait())

	poll := func(wantDownloads, wantReports int) {
		t.Helper()
		downloads, reports := 0, 0
		person.must(c.ReadMailbox(t.Context(), func([]Report, error) { downloads++ },
			func(_ context.Context, r Report) error {
				reports++
				if slices.Contains(r.ProviderIDs, "personal") {
					return message.ErrNotFound
				}
				return nil
			}))
		if downloads != wantDownloads || reports != wantReports {
			t.Errorf("got %d downloads and %d reports, want %d and %d", downloads, reports, wantDownloads, wantReports)
		}
	}
	bounceOf := func(id string) string { return strings.Replace(timeoutBounce, reportedMessageID.String(), id, 1) }
	const letter = "From: ben@example.org\nSubject: Hello\n\nHello\n"
	poll(0, 0)

	person.add("unread", letter)
	person.add("starred", letter, imap.FlagFlagged)
	person.add("bounce", timeoutBounce)
	person.add("by-provider-id", bounceOf("4ABCDEF"), imap.FlagFlagged)
	person.add("own-bounce", bounceOf("personal"))
	person.add("without-id", bounceOf(""))
	person.add("unreadable", plainTextBounce)
	person.add("with-file", "Content-Type: multipart/mixed; boundary=b\n"+letter)
	poll(6, 3)
	poll(0, 0)

	person.add("marked", letter, imap.FlagSeen, imap.FlagDeleted)
	person.add("complaint", abuseReport)
	poll(1, 1)
	poll(0, 0)

	want := map[string]string{"unread": "[]", "starred": `[\Flagged]`, "by-provider-id": `[\Flagged \Seen]`,
		"own-bounce": "[]", "without-id": "[]", "unreadable": `[\Seen]`, "with-file": "[]",
		"marked": `[\Deleted \Seen]`}
	if !hasUIDPlus {
		want["complaint"] = `[\Deleted]`
	}
	if diff := cmp.Diff(want, person.flagsByName(), cmp.Comparer(strings.EqualFold)); diff != "" {
		t.Errorf("flags (-want +got):\n%s", diff)
	}
}
