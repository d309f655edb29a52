package loadtest

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"slices"
	"strings"
	"syscall"
	"time"

	"forebay/wal/message"
)

// Config describes which messages to send, and where. Fields left at their zero value get the
// defaults in withDefaults.
type Config struct {
	URL     string      // base URL of the public API
	TLS     *tls.Config // for https; nil verifies the server against the system's CAs
	APIKeys []string    // at least one; used round-robin
	// Total messages per second; 0 sends as fast as responses arrive (closed loop).
	MessagesPerSecond float64
	Connections       int // number of connections to keep open
	// Duration is how long to send messages. It does not include the wait for the last responses.
	// If Duration is 0, sending continues until MessageCount is reached.
	Duration     time.Duration
	MessageCount uint64        // number of messages; 0 means as many as Duration allows
	Timeout      time.Duration // timeout for connecting and for each response
	Channel, To  string
	Priorities   []message.Priority // used round-robin
	BodySizes    []int              // message body sizes in bytes, used round-robin
	// AppendRequest, if set, appends the complete HTTP request for message i to dst, in place of
	// the request that the fields above describe. It is called concurrently, and cannot be combined
	// with AckLog.
	AppendRequest func(dst []byte, i uint64) []byte

	// AckLog, if set, receives one line for each acknowledged message, with the message's id and
	// client_ref.
	AckLog     io.Writer
	OnStart    func()                // if set, called after connecting and before sending
	OnProgress func(sent, ok uint64) // if set, called every second

	// Dial opens the connections. The default is net.Dialer.DialContext.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// reservedFileDescriptors is the number of file descriptors reserved for uses other than
// connections.
const reservedFileDescriptors = 100

func (c Config) withDefaults() Config {
	c.URL = cmp.Or(c.URL, "http://127.0.0.1:8080")
	c.Connections = cmp.Or(c.Connections, 64)
	c.Timeout = cmp.Or(c.Timeout, 10*time.Second)
	c.Channel = cmp.Or(c.Channel, message.ChannelArchive.String())
	if c.Dial == nil {
		c.Dial = new(net.Dialer).DialContext
	}
	if c.Duration == 0 && c.MessageCount == 0 {
		c.Duration = 10 * time.Second
	}
	if len(c.Priorities) == 0 {
		c.Priorities = []message.Priority{message.Normal}
	}
	if len(c.BodySizes) == 0 {
		c.BodySizes = []int{256}
	}
	return c
}

// Validate returns an error if c is invalid or needs more connections than the open file limit
// allows.
func (c Config) Validate() error {
	c = c.withDefaults()
	u, err := url.Parse(c.URL)
	switch {
	case err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https":
		return fmt.Errorf("url %q is not a valid API URL; use the form http://host:port", c.URL)
	case len(c.APIKeys) == 0:
		return errors.New("no API key: create one with `forebay key create ACCOUNT`")
	case slices.ContainsFunc(c.APIKeys, func(k string) bool { return k == "" || strings.ContainsAny(k, " \r\n") }):
		return errors.New("an API key is empty or contains whitespace; put one key on each line")
	case min(c.MessagesPerSecond, float64(c.Connections), float64(slices.Min(c.BodySizes)), float64(c.Duration),
		float64(c.Timeout)) < 0:
		return errors.New("rate, connections, size, duration and timeout cannot be negative")
	}
	// Check the limit on open files now. Otherwise a limit that is too low would show up only as
	// failures of some connections.
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		return fmt.Errorf("read file limit: %w", err)
	}
	if required := uint64(c.Connections) + reservedFileDescriptors; required > limit.Cur {
		return fmt.Errorf("%d connections need %d open files; raise the limit with `ulimit -n %[2]d`",
			c.Connections, required)
	}
	return nil
}
