// Package step makes a mail relay slow, silent or odd at one step of SMTP. It stands between the
// connection and the server, and knows no step after STARTTLS.
package step

import (
	"net"
	"strings"
	"time"
)

// The steps that are not named after a command.
const (
	Greeting = "greeting"
	Content  = "content" // the answer to the whole mail
	Each     = "each"

	answered = "answered"
)

// Step is what a relay does instead of answering at once. Its zero value does nothing.
type Step struct {
	At   string        // one of the above, or a command such as RCPT
	Slow time.Duration // it waits before it answers
	Cut  bool          // it ends the connection
	Says string        // it says this instead
}

type conn struct {
	net.Conn
	does Step
	over <-chan struct{}
	at   string // the step that is under way
	said bool   // it has said something else, and leaves out the rest of the answer
}

// Wrap returns a relay's side of a connection on which it does so. Closing over ends all waits.
func Wrap(c net.Conn, does Step, over <-chan struct{}) net.Conn {
	return &conn{Conn: c, does: does, over: over, at: Greeting}
}

// Read notes which command the next answer is for.
func (c *conn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.said = false
	if c.at != Content && n > 0 {
		command, _, _ := strings.Cut(strings.TrimSpace(string(p[:min(n, 20)])), " ")
		c.at = strings.ToUpper(command)
	}
	return n, err
}

func (c *conn) Write(p []byte) (int, error) {
	here := c.does.At == c.at || c.does.At == Each && c.at != answered
	switch {
	case here && c.does.Cut:
		_ = c.Conn.Close()
		return 0, net.ErrClosed
	case c.said:
		return len(p), nil
	case here:
		select {
		case <-time.After(c.does.Slow):
		case <-c.over:
		}
	}
	c.at = answered
	if strings.HasPrefix(string(p), "354 ") {
		c.at = Content
	}
	if here && c.does.Says != "" {
		c.said = true
		_, err := c.Conn.Write([]byte(c.does.Says + "\r\n"))
		return len(p), err
	}
	return c.Conn.Write(p)
}
