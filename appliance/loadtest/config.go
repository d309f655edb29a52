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

// Config says which messages to send, and where. For fields that are zero, withDefaults sets the
// defaults.
type Config struct {
	URL         string        // the address of the public API
	TLS         *tls.Config   // for https; by default, the system's CAs must have signed the certificate for the host of URL
	APIKeys     []string      // API keys, at least one; they are used in turn
	Rate        float64       // messages per second over all connections; 0 means a closed loop
	Connections int           // number of connections to keep open
	Duration    time.Duration // how long to send, without the wait for the last answers; 0 means until Count is reached
	Count       uint64        // number of messages; 0 means as many as Duration allows
	Timeout     time.Duration // the longest wait for a connection, and for each answer
	Channel, To string
	Priorities  []message.Priority // used in turn
	BodySizes   []int              // lengths of the texts in bytes, used in turn

	AckLog   io.Writer             // if set, it gets a line with the id and client_ref of each acknowledged message
	Progress func(sent, ok uint64) // if set, it is called every second

	// Dial opens the connections. By default it is net.Dialer's DialContext.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

const spareFiles = 100

func (c Config) withDefaults() Config {
	c.URL = cmp.Or(c.URL, "http://127.0.0.1:8080")
	c.Connections = cmp.Or(c.Connections, 64)
	c.Timeout = cmp.Or(c.Timeout, 10*time.Second)
	c.Channel = cmp.Or(c.Channel, message.ChannelArchive.String())
	if c.Dial == nil {
		c.Dial = new(net.Dialer).DialContext
	}
	if c.Duration == 0 && c.Count == 0 {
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

func (c Config) Validate() error {
	c = c.withDefaults()
	u, err := url.Parse(c.URL)
	switch {
	case err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https":
		return fmt.Errorf("url %q is not the address of an API; write http://host:port", c.URL)
	case len(c.APIKeys) == 0:
		return errors.New("no API key: create one with `forebay key create ACCOUNT`")
	case slices.ContainsFunc(c.APIKeys, func(k string) bool { return k == "" || strings.ContainsAny(k, " \r\n") }):
		return errors.New("an API key is empty or has spaces in it; write one key a line")
	case min(c.Rate, float64(c.Connections), float64(slices.Min(c.BodySizes)), float64(c.Duration), float64(c.Timeout)) < 0:
		return errors.New("rate, connections, size, duration and timeout cannot be negative")
	}
	// Without this check, the limit would show only when some of the connections fail.
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		return fmt.Errorf("read file limit: %w", err)
	}
	if required := uint64(c.Connections) + spareFiles; required > limit.Cur {
		return fmt.Errorf("%d connections need %d open files; raise the limit with `ulimit -n %[2]d`", c.Connections, required)
	}
	return nil
}
