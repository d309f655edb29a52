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
	Every    = "each"

	replied = "answered"
)

// Fault is what a relay does instead of answering at once. Its zero value does nothing.
type Fault struct {
	At    string        // one of the above, or a command such as RCPT
	Delay time.Duration // it waits before it answers
	Drop  bool          // it ends the connection
	Reply string        // it says this instead
}

type conn struct {
	net.Conn
	fault         Fault
	done          <-chan struct{}
	currentStep   string // the step that is under way
	replyReplaced bool   // it has said something else, and leaves out the rest of the answer
}

// Wrap returns a relay's side of a connection on which it does so. Closing over ends all waits.
func Wrap(c net.Conn, fault Fault, done <-chan struct{}) net.Conn {
	return &conn{Conn: c, fault: fault, done: done, currentStep: Greeting}
}

// Read notes which command the next answer is for.
func (c *conn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.replyReplaced = false
	if c.currentStep != Content && n > 0 {
		command, _, _ := strings.Cut(strings.TrimSpace(string(p[:min(n, 20)])), " ")
		c.currentStep = strings.ToUpper(command)
	}
	return n, err
}

func (c *conn) Write(p []byte) (int, error) {
	applies := c.fault.At == c.currentStep || c.fault.At == Every && c.currentStep != replied
	switch {
	case applies && c.fault.Drop:
		_ = c.Conn.Close()
		return 0, net.ErrClosed
	case c.replyReplaced:
		return len(p), nil
	case applies:
		select {
		case <-time.After(c.fault.Delay):
		case <-c.done:
		}
	}
	c.currentStep = replied
	if strings.HasPrefix(string(p), "354 ") {
		c.currentStep = Content
	}
	if applies && c.fault.Reply != "" {
		c.replyReplaced = true
		_, err := c.Conn.Write([]byte(c.fault.Reply + "\r\n"))
		return len(p), err
	}
	return c.Conn.Write(p)
}
