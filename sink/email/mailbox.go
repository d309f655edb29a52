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
	mailboxPollTimeout    = 90 * time.Second       // for the mailbox, each time
	mailboxReadBudget     = mailboxPollTimeout / 2 // after that no other mail is begun: the next call goes on
	reportHandlingTimeout = mailboxPollTimeout / 4 // for the reports in one mail
	maxIMAPResponseBytes  = 16 << 20               // bytes that the server may send for one mail, or until the first one
)

// limitedConn is a connection to a server that is perhaps not the operator's: it may send only so much.
type limitedConn struct {
	net.Conn
	remaining atomic.Int64 // bytes
}

func (c *limitedConn) Read(p []byte) (int, error) {
	if c.remaining.Load() <= 0 {
		return 0, errors.New("the mail server sends too much")
	}
	n, err := c.Conn.Read(p)
	c.remaining.Add(-int64(n))
	return n, err
}

// ReadMailbox calls take with the reports in the sender's mailbox. Mails with reports about our
// mails are then deleted, and all others are marked as read. If take returns
// message.ErrUnavailable, the next call reads the same mail again. After any other error the mail
// stays in the mailbox, marked as read, and those after it are read nevertheless.
func (c *Channel) ReadMailbox(
	ctx context.Context, handle func(context.Context, Report) error,
) error {
	if c.config.IMAPAddress == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, mailboxPollTimeout)
	defer cancel()
	raw, err := c.newDialer().DialContext(ctx, "tcp", c.config.IMAPAddress)
	if err != nil {
		return err
	}
	config := c.tlsConfig()
	config.ServerName, _, _ = net.SplitHostPort(c.config.IMAPAddress)
	conn := &limitedConn{Conn: tls.Client(raw, config)}
	conn.remaining.Store(maxIMAPResponseBytes)
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	client := imapclient.New(conn, nil)
	defer client.Close()
	if c.config.OAuth.TokenURL == "" {
		err = client.Login(c.config.Username, c.config.Password.Reveal()).Wait()
	} else if token, stepErr := c.tokenSource.token(ctx); stepErr != nil {
		err = stepErr
	} else {
		err = client.Authenticate(xoauth2Client("user=" + c.config.Username + "\x01auth=Bearer " + token + "\x01\x01"))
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
	start := time.Now()
	for _, uid := range found.AllUIDs() {
		if time.Since(start) > mailboxReadBudget {
			break
		}
		conn.remaining.Store(maxIMAPResponseBytes)
		stepErr := processMail(ctx, client, imap.UIDSetNum(uid), handle)
		if errors.Is(stepErr, message.ErrUnavailable) || ctx.Err() != nil || isClosed(client) {
			return stepErr
		}
		err = errors.Join(err, stepErr)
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

type xoauth2Client string // what a client sends by the mechanism of that name

func (x xoauth2Client) Start() (string, []byte, error) { return "XOAUTH2", []byte(x), nil }
func (x xoauth2Client) Next([]byte) ([]byte, error)    { return []byte{}, nil } // after this the server says why it refuses

// processMail takes in a mail, and marks it as read or deletes it.
//
// It is flagged before it is parsed. If a mail is already flagged, the process has ended while it
// was being taken in: then it is marked as read first. So a crash loses no report, and no mail can
// end the process more than twice.
func processMail(ctx context.Context, client *imapclient.Client, uid imap.UIDSet,
	handle func(context.Context, Report) error) error {
	part := &imap.FetchItemBodySection{Peek: true, Partial: &imap.SectionPartial{Size: maxReportBytes}}
	options := &imap.FetchOptions{Flags: true, BodySection: []*imap.FetchItemBodySection{part}}
	mails, err := client.Fetch(uid, options).Collect()
	if err != nil || len(mails) == 0 { // somebody has deleted the mail
		return err
	}
	progressFlag := imap.FlagFlagged
	if slices.Contains(mails[0].Flags, imap.FlagFlagged) {
		progressFlag = imap.FlagSeen
	}
	if err := storeFlags(client, uid, imap.StoreFlagsAdd, progressFlag); err != nil {
		return err
	}
	handleCtx, cancel := context.WithTimeout(ctx, reportHandlingTimeout)
	defer cancel()
	finalFlag := imap.FlagSeen
	for _, report := range ParseReports(bytes.NewReader(mails[0].FindBodySection(part))) {
		err = errors.Join(err, handle(handleCtx, report))
		if !report.ID.IsZero() {
			finalFlag = imap.FlagDeleted
		}
	}
	if errors.Is(err, message.ErrUnavailable) || handleCtx.Err() != nil { // the mail is read again
		return errors.Join(err, context.Cause(handleCtx),
			storeFlags(client, uid, imap.StoreFlagsDel, imap.FlagFlagged, imap.FlagSeen))
	}
	if err != nil {
		finalFlag = imap.FlagSeen // it would fail again, but somebody may want to see it
	}
	return errors.Join(err, storeFlags(client, uid, imap.StoreFlagsAdd, finalFlag),
		storeFlags(client, uid, imap.StoreFlagsDel, imap.FlagFlagged))
}

func storeFlags(client *imapclient.Client, uid imap.UIDSet, op imap.StoreFlagsOp,
	flags ...imap.Flag) error {
	return client.Store(uid, &imap.StoreFlags{Op: op, Silent: true, Flags: flags}, nil).Close()
}
