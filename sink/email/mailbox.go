package email

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/emersion/go-imap/v2"
	"github.com/emersion/go-imap/v2/imapclient"

	"forebay/wal/message"
)

const (
	mailTime = 90 * time.Second // for the mailbox, each time
	readTime = mailTime / 2     // after that no other mail is begun: the next call goes on
	takeTime = mailTime / 4     // for the reports in one mail
	maxSaid  = 16 << 20         // bytes that the server may send for one mail, or until the first one
)

// bounded is a connection to a server that is perhaps not the operator's: it may send only so much.
type bounded struct {
	net.Conn
	left atomic.Int64 // bytes
}

func (b *bounded) Read(p []byte) (int, error) {
	if b.left.Load() <= 0 {
		return 0, errors.New("the mail server sends too much")
	}
	n, err := b.Conn.Read(p)
	b.left.Add(-int64(n))
	return n, err
}

// ReadMailbox calls take with the reports in the sender's mailbox. Mails with reports about our
// mails are then deleted, and all others are marked as read. If take returns
// message.ErrUnavailable, the next call reads the same mail again. After any other error the mail
// stays in the mailbox, marked as read, and those after it are read nevertheless.
func (c *Channel) ReadMailbox(
	ctx context.Context, take func(context.Context, Returned) error,
) error {
	if c.config.IMAPAddress == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, mailTime)
	defer cancel()
	raw, err := c.dialer().DialContext(ctx, "tcp", c.config.IMAPAddress)
	if err != nil {
		return err
	}
	config := c.tlsConfig()
	config.ServerName, _, _ = net.SplitHostPort(c.config.IMAPAddress)
	conn := &bounded{Conn: tls.Client(raw, config)}
	conn.left.Store(maxSaid)
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	client := imapclient.New(conn, nil)
	defer client.Close()
	if c.config.OAuth.TokenURL == "" {
		err = client.Login(c.config.Username, c.config.Password.Reveal()).Wait()
	} else if token, miss := c.tokens.get(ctx); miss != nil {
		err = miss
	} else {
		err = client.Authenticate(xoauth2("user=" + c.config.Username + "\x01auth=Bearer " + token + "\x01\x01"))
	}
	if err == nil {
		_, err = client.Select("INBOX", nil).Wait()
	}
	if err != nil {
		return err
	}
	found, err := client.UIDSearch(&imap.SearchCriteria{NotFlag: []imap.Flag{imap.FlagSeen, imap.FlagDeleted}}, nil).Wait()
	if err != nil {
		return err
	}
	began := time.Now()
	for _, uid := range found.AllUIDs() {
		if time.Since(began) > readTime {
			break
		}
		conn.left.Store(maxSaid)
		miss := takeMail(ctx, client, imap.UIDSetNum(uid), take)
		if errors.Is(miss, message.ErrUnavailable) || ctx.Err() != nil || isClosed(client) {
			return miss
		}
		err = errors.Join(err, miss)
	}
	return errors.Join(err, client.Expunge().Close())
}

func isClosed(client *imapclient.Client) bool {
	select {
	case <-client.Closed():
		return true
	default:
		return false
	}
}

type xoauth2 string // what a client sends by the mechanism of that name

func (x xoauth2) Start() (string, []byte, error) { return "XOAUTH2", []byte(x), nil }
func (x xoauth2) Next([]byte) ([]byte, error)    { return []byte{}, nil } // after this the server says why it refuses

// takeMail takes in a mail, and marks it as read or deletes it.
//
// It is flagged before it is parsed. If a mail is already flagged, the process has ended while it
// was being taken in: then it is marked as read first. So a crash loses no report, and no mail can
// end the process more than twice.
func takeMail(ctx context.Context, client *imapclient.Client, uid imap.UIDSet,
	take func(context.Context, Returned) error) error {
	part := &imap.FetchItemBodySection{Peek: true, Partial: &imap.SectionPartial{Size: maxReturned}}
	wanted := &imap.FetchOptions{Flags: true, BodySection: []*imap.FetchItemBodySection{part}}
	mails, err := client.Fetch(uid, wanted).Collect()
	if err != nil || len(mails) == 0 { // somebody has deleted the mail
		return err
	}
	begun := imap.FlagFlagged
	if slices.Contains(mails[0].Flags, imap.FlagFlagged) {
		begun = imap.FlagSeen
	}
	if err := mark(client, uid, imap.StoreFlagsAdd, begun); err != nil {
		return err
	}
	taking, cancel := context.WithTimeout(ctx, takeTime)
	defer cancel()
	end := imap.FlagSeen
	for _, back := range ParseReturned(bytes.NewReader(mails[0].FindBodySection(part))) {
		err = errors.Join(err, take(taking, back))
		if !back.ID.IsZero() {
			end = imap.FlagDeleted
		}
	}
	if errors.Is(err, message.ErrUnavailable) || taking.Err() != nil { // the mail is read again
		return errors.Join(err, context.Cause(taking),
			mark(client, uid, imap.StoreFlagsDel, imap.FlagFlagged, imap.FlagSeen))
	}
	if err != nil {
		end = imap.FlagSeen // it would fail again, but somebody may want to see it
	}
	return errors.Join(err, mark(client, uid, imap.StoreFlagsAdd, end),
		mark(client, uid, imap.StoreFlagsDel, imap.FlagFlagged))
}

func mark(client *imapclient.Client, uid imap.UIDSet, op imap.StoreFlagsOp,
	flags ...imap.Flag) error {
	return client.Store(uid, &imap.StoreFlags{Op: op, Silent: true, Flags: flags}, nil).Close()
}
