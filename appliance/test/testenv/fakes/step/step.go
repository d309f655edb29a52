// Package step injects a delay, a disconnect or a different reply at one step of an SMTP session.
// It wraps the server's side of the raw connection. After STARTTLS it sees only encrypted bytes, so
// it cannot recognize any later step.
package step

import (
	"net"
	"strings"
	"time"
)

// Values that Fault.At can have in addition to the names of SMTP commands.
const (
	// GreetingStep is the step in which the server sends its initial 220 reply.
	GreetingStep = "greeting"
	ContentStep  = "content" // the reply to the email's content, after the final dot
	// EveryStep matches every step of the SMTP session.
	EveryStep = "every"

	// stepReplyStarted is not a value for Fault.At. It is used internally to mark that the server
	// has started its reply to the current step.
	stepReplyStarted = "replied"
)

// Fault describes how the server misbehaves at one step of an SMTP session. The zero value injects
// no fault.
type Fault struct {
	// GreetingStep, ContentStep, EveryStep, or a command such as "RCPT".
	At             string
	Delay          time.Duration // how long to wait before replying
	DropConnection bool          // close the connection instead of replying
	Reply          string        // if not empty, replaces the server's reply
}

type faultyConn struct {
	net.Conn
	fault         Fault
	done          <-chan struct{}
	currentStep   string // the SMTP step to which the server will reply next
	replyReplaced bool   // Fault.Reply was sent, so the rest of the real reply is discarded
}

// WrapWithFault wraps c, the server side of a connection, and injects the given fault into the
// connection. If the fault is a delay, closing the channel done ends the delay early.
func WrapWithFault(c net.Conn, fault Fault, done <-chan struct{}) net.Conn {
	return &faultyConn{Conn: c, fault: fault, done: done, currentStep: GreetingStep}
}

// Read reads from the connection and notes which SMTP command the server's next reply answers.
func (c *faultyConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.replyReplaced = false
	if c.currentStep != ContentStep && n > 0 {
		command, _, _ := strings.Cut(strings.TrimSpace(string(p[:min(n, 20)])), " ")
		c.currentStep = strings.ToUpper(command)
	}
	return n, err
}

// Write injects the fault if the connection is at the step for which the fault is configured.
func (c *faultyConn) Write(p []byte) (int, error) {
	faultApplies := c.fault.At == c.currentStep || c.fault.At == EveryStep && c.currentStep != stepReplyStarted
	switch {
	case faultApplies && c.fault.DropConnection:
		_ = c.Conn.Close()
		return 0, net.ErrClosed
	case c.replyReplaced:
		return len(p), nil
	case faultApplies:
		select {
		case <-time.After(c.fault.Delay):
		case <-c.done:
		}
	}
	c.currentStep = stepReplyStarted
	if strings.HasPrefix(string(p), "354 ") {
		c.currentStep = ContentStep
	}
	if faultApplies && c.fault.Reply != "" {
		c.replyReplaced = true
		_, err := c.Conn.Write([]byte(c.fault.Reply + "\r\n"))
		return len(p), err
	}
	return c.Conn.Write(p)
}
