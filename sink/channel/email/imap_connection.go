package email

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"github.com/emersion/go-imap/v2"
	"github.com/emersion/go-imap/v2/imapclient"
)

const (
	// maxIMAPResponseBytes limits the data received for each email and for each batch of headers.
	// The same limit applies separately to the data received during login and search.
	maxIMAPResponseBytes = 16 << 20
	// imapSelectTimeout bounds the wait for a connection that a firewall has dropped in silence.
	imapSelectTimeout = 20 * time.Second
)

// imapConnection is a connection to the bounce mailbox. It must be used by one goroutine at a time.
type imapConnection struct {
	client      *imapclient.Client
	rawConn     *readLimitedConn
	uidValidity uint32 // of the inbox, as of the last selectInbox
}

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

// openInbox returns a connection that has just selected the inbox. It logs in only if the last
// poll's connection no longer works, because Microsoft 365 refuses clients that log in often.
func (c *Channel) openInbox(ctx context.Context) (*imapConnection, error) {
	if conn := c.takeIMAPConn(); conn != nil {
		if conn.selectInbox(ctx) == nil {
			return conn, nil
		}
		conn.close()
	}

	tcpConn, err := c.newDialer().DialContext(ctx, "tcp", c.config.IMAPAddress)
	if err != nil {
		return nil, err
	}
	config := c.tlsConfig()
	config.ServerName, _, _ = net.SplitHostPort(c.config.IMAPAddress)
	conn := &imapConnection{rawConn: &readLimitedConn{Conn: tls.Client(tcpConn, config)}}
	conn.resetReadLimit()
	conn.client = imapclient.New(conn.rawConn, nil)
	defer context.AfterFunc(ctx, conn.abort)()

	if err = c.logInToMailbox(ctx, conn.client); err == nil {
		err = conn.selectInbox(ctx)
	}
	if _, isRejection := errors.AsType[*imap.Error](err); isRejection {
		// A token keeps the permissions that it was issued with. Microsoft 365 may accept it for
		// the login, and refuse only the inbox.
		c.tokenSource.invalidateCachedToken()
	}
	if err != nil {
		conn.close()
		return nil, err
	}
	return conn, nil
}

func (c *Channel) logInToMailbox(ctx context.Context, client *imapclient.Client) error {
	if c.config.OAuth.TokenURL == "" {
		return client.Login(c.config.Username, c.config.Password.Reveal()).Wait()
	}
	token, err := c.tokenSource.token(ctx)
	if err != nil {
		return err
	}
	response := fmt.Sprintf("user=%s\x01auth=Bearer %s\x01\x01", c.config.Username, token)
	return client.Authenticate(xoauth2Client(response))
}

// xoauth2Client is a SASL client for the XOAUTH2 mechanism. Its value is the initial response.
type xoauth2Client string

func (x xoauth2Client) Start() (string, []byte, error) { return "XOAUTH2", []byte(x), nil }

// Next sends an empty response to an error challenge, after which the server reports the failure.
func (x xoauth2Client) Next([]byte) ([]byte, error) { return []byte{}, nil }

// takeIMAPConn removes and returns the connection that the last poll has left, or nil.
func (c *Channel) takeIMAPConn() (conn *imapConnection) {
	c.mu.Lock()
	defer c.mu.Unlock()
	conn, c.idleIMAPConn = c.idleIMAPConn, nil
	return conn
}

func (c *Channel) releaseIMAPConn(conn *imapConnection) {
	c.mu.Lock()
	keepIdle := !c.closed
	if keepIdle {
		c.idleIMAPConn = conn
	}
	c.mu.Unlock()
	if !keepIdle {
		conn.close()
	}
}

// CloseMailbox closes the connection that ReadMailbox has kept, if any.
func (c *Channel) CloseMailbox() {
	if conn := c.takeIMAPConn(); conn != nil {
		conn.close()
	}
}

// selectInbox also makes the emails that have arrived since the last call visible.
func (c *imapConnection) selectInbox(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, imapSelectTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, c.abort)()

	c.resetReadLimit()
	inbox, err := c.client.Select("INBOX", nil).Wait()
	if err != nil {
		return err
	}
	c.uidValidity = inbox.UIDValidity
	return nil
}

// fetch returns one section of each email that still exists. It does not mark them as read.
func (c *imapConnection) fetch(
	section imap.FetchItemBodySection, uids ...imap.UID,
) (map[imap.UID][]byte, error) {
	c.resetReadLimit()
	section.Peek = true
	options := &imap.FetchOptions{UID: true, BodySection: []*imap.FetchItemBodySection{&section}}
	mails, err := c.client.Fetch(imap.UIDSetNum(uids...), options).Collect()

	contents := map[imap.UID][]byte{}
	for _, mail := range mails {
		if len(mail.BodySection) > 0 { // otherwise, the server announces a change of flags
			contents[mail.UID] = mail.BodySection[0].Bytes
		}
	}
	return contents, err
}

func (c *imapConnection) addFlag(uid imap.UID, flag imap.Flag) error {
	change := &imap.StoreFlags{Op: imap.StoreFlagsAdd, Silent: true, Flags: []imap.Flag{flag}}
	return c.client.Store(imap.UIDSetNum(uid), change, nil).Close()
}

// deleteEmail removes one email, and none that a person has marked as deleted. If the server cannot
// tell them apart, the email stays marked as deleted too.
func (c *imapConnection) deleteEmail(uid imap.UID) error {
	if err := c.addFlag(uid, imap.FlagDeleted); err != nil {
		return err
	}
	if c.client.Caps().Has(imap.CapUIDPlus) { // RFC 4315
		return c.client.UIDExpunge(imap.UIDSetNum(uid)).Close()
	}

	isDeleted := &imap.SearchCriteria{Flag: []imap.Flag{imap.FlagDeleted}}
	found, err := c.client.UIDSearch(isDeleted, nil).Wait()
	if err != nil {
		return err
	}
	for other := range eachUID(found, 0) {
		if other != uid {
			return nil
		}
	}
	return c.client.Expunge().Close()
}

func (c *imapConnection) resetReadLimit() { c.rawConn.remainingBytes.Store(maxIMAPResponseBytes) }

// abort ends the command in progress, because the IMAP client does not take a context. Any
// goroutine may call it.
func (c *imapConnection) abort() { _ = c.rawConn.Close() }

func (c *imapConnection) isClosed() bool {
	select {
	case <-c.client.Closed():
		return true
	default:
		return false
	}
}

// close logs out, with a short timeout, and closes the connection.
func (c *imapConnection) close() {
	defer time.AfterFunc(quitTimeout, c.abort).Stop()
	if !c.isClosed() {
		_ = c.client.Logout().Wait()
	}
	_ = c.client.Close()
}
