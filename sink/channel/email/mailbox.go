package email

import (
	"context"
	"crypto/tls"
	"errors"
	"iter"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/emersion/go-imap/v2"
	"github.com/emersion/go-imap/v2/imapclient"

	"forebay/wal/message"
)

const (
	mailboxPollTimeout = 90 * time.Second // the time limit for one ReadMailbox call
	// maxMailboxReadDuration is how long one poll of the mailbox keeps reading emails. Any
	// remaining emails are left for the next poll.
	maxMailboxReadDuration = mailboxPollTimeout / 2
	// reportHandlingTimeout limits the total time spent on the delivery reports in one email.
	reportHandlingTimeout = mailboxPollTimeout / 4
	// maxIMAPResponseBytes limits the data received for each email. The same limit applies
	// separately to the data received during login and search.
	maxIMAPResponseBytes = 16 << 20
)

// readLimitedConn limits how many bytes can be read from an IMAP server. The server may be run by
// someone other than Forebay's operator, so it is not trusted to keep its responses small.
type readLimitedConn struct {
	net.Conn
	remainingBytes atomic.Int64 // how many more bytes may be read
}

func (c *readLimitedConn) Read(p []byte) (int, error) {
	if c.remainingBytes.Load() <= 0 {
		return 0, errors.New("the IMAP server sent too much data")
	}
	n, err := c.Conn.Read(p)
	c.remainingBytes.Add(-int64(n))
	return n, err
}

// ReadMailbox reads the unread emails in the sender's IMAP mailbox and calls handle for every
// bounce or complaint report in them. It does nothing if no IMAP address is configured. For each
// email, it first calls onParsed with the results of ParseReports.
//
// What happens to each email depends on the result of handle:
//
//   - On success, the email is deleted if it reports on a Message-ID that Forebay generated. Other
//     emails are marked as read.
//   - After message.ErrUnavailable, ReadMailbox stops. The next call reads the same email again.
//   - After any other error, the email is marked as read and stays in the mailbox. ReadMailbox
//     continues with the next email.
func (c *Channel) ReadMailbox(
	ctx context.Context, onParsed func([]Report, error), handle func(context.Context, Report) error,
) error {
	if c.config.IMAPAddress == "" {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, mailboxPollTimeout)
	defer cancel()

	tcpConn, err := c.newDialer().DialContext(ctx, "tcp", c.config.IMAPAddress)
	if err != nil {
		return err
	}
	config := c.tlsConfig()
	config.ServerName, _, _ = net.SplitHostPort(c.config.IMAPAddress)
	conn := &readLimitedConn{Conn: tls.Client(tcpConn, config)}
	conn.remainingBytes.Store(maxIMAPResponseBytes)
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

	found, err := client.UIDSearch(&imap.SearchCriteria{NotFlag: []imap.Flag{imap.FlagSeen, imap.FlagDeleted}}, nil).
		Wait()
	if err != nil {
		return err
	}

	start := time.Now()
	for uid := range eachUID(found) {
		if time.Since(start) > maxMailboxReadDuration {
			break
		}
		conn.remainingBytes.Store(maxIMAPResponseBytes)
		stepErr := processReportEmail(ctx, client, imap.UIDSetNum(uid), onParsed, handle)
		if errors.Is(stepErr, message.ErrUnavailable) || ctx.Err() != nil || isClosed(client) {
			return stepErr
		}
		err = errors.Join(err, stepErr)
	}

	return errors.Join(err, client.Expunge().Close())
}

// eachUID yields the UIDs that a search has found. SearchData.AllUIDs would allocate 16 GiB for the
// range "1:4294967295".
func eachUID(found *imap.SearchData) iter.Seq[imap.UID] {
	return func(yield func(imap.UID) bool) {
		ranges, _ := found.All.(imap.UIDSet)
		for _, r := range ranges {
			for uid := r.Start; uid != 0 && uid <= r.Stop; uid++ { // 0 stands for "*"
				if !yield(uid) {
					return
				}
			}
		}
	}
}

func isClosed(client *imapclient.Client) bool {
	select {
	case <-client.Closed():
		return true
	default:
		return false
	}
}

// xoauth2Client is a SASL client for the XOAUTH2 mechanism. Its value is the initial response.
type xoauth2Client string

func (x xoauth2Client) Start() (string, []byte, error) { return "XOAUTH2", []byte(x), nil }

// Next sends an empty response to an error challenge, after which the server reports the failure.
func (x xoauth2Client) Next([]byte) ([]byte, error) { return []byte{}, nil }

// processReportEmail handles the reports in one email, and then marks the email as read or deleted.
//
// To detect crashes, the function sets the IMAP flag \Flagged before it parses the email. If that
// flag is already set, an earlier process died while handling the email. The function then marks
// the email as read before parsing it again, so that there is no third try. As a result, a single
// crash loses no report, and no email can crash the process more than twice.
func processReportEmail(ctx context.Context, client *imapclient.Client, uid imap.UIDSet,
	onParsed func([]Report, error), handle func(context.Context, Report) error) error {
	part := &imap.FetchItemBodySection{Peek: true, Partial: &imap.SectionPartial{Size: maxReportBytes}}
	options := &imap.FetchOptions{Flags: true, BodySection: []*imap.FetchItemBodySection{part}}
	mails, err := client.Fetch(uid, options).Collect()
	// An empty result means that another IMAP client deleted the email.
	if err != nil || len(mails) == 0 {
		return err
	}

	progressFlag := imap.FlagFlagged
	if slices.Contains(mails[0].Flags, imap.FlagFlagged) {
		progressFlag = imap.FlagSeen
	}
	if err := updateIMAPFlags(client, uid, imap.StoreFlagsAdd, progressFlag); err != nil {
		return err
	}

	handleCtx, cancel := context.WithTimeout(ctx, reportHandlingTimeout)
	defer cancel()
	finalFlag := imap.FlagSeen
	reports, parseErr := ParseReports(mails[0].FindBodySection(part))
	onParsed(reports, parseErr)
	for _, report := range reports {
		err = errors.Join(err, handle(handleCtx, report))
		if !report.ID.IsZero() {
			finalFlag = imap.FlagDeleted
		}
	}

	// If the failure is temporary, clear the flags so that the next poll retries the email.
	if errors.Is(err, message.ErrUnavailable) || handleCtx.Err() != nil {
		return errors.Join(err, context.Cause(handleCtx),
			updateIMAPFlags(client, uid, imap.StoreFlagsDel, imap.FlagFlagged, imap.FlagSeen))
	}

	if err != nil {
		// Processing this email has failed permanently. Mark the email as seen, so that later polls
		// skip it. The email stays in the mailbox, where an operator can inspect it.
		finalFlag = imap.FlagSeen
	}
	return errors.Join(err, updateIMAPFlags(client, uid, imap.StoreFlagsAdd, finalFlag),
		updateIMAPFlags(client, uid, imap.StoreFlagsDel, imap.FlagFlagged))
}

func updateIMAPFlags(client *imapclient.Client, uid imap.UIDSet, op imap.StoreFlagsOp,
	flags ...imap.Flag) error {
	return client.Store(uid, &imap.StoreFlags{Op: op, Silent: true, Flags: flags}, nil).Close()
}
