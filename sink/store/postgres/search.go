package postgres

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"forebay/raftstate/failover"
	"forebay/sink/retry"
)

// attemptDelay is the head start that a connection attempt has over that to the next host or
// address. It is the Connection Attempt Delay of RFC 8305.
const attemptDelay = 250 * time.Millisecond

// connectBackoff is the delay between attempts to connect and set up the database.
var connectBackoff = retry.Backoff{Base: 100 * time.Millisecond, Max: failover.MaxBackoff}

var errNoResponse = errors.New("no response")

// host is one of the hosts in a database URL.
type host struct {
	name string // or the directory of a Unix socket
	port uint16
}

// server is one address of a host.
type server struct {
	host
	ip string // empty for a Unix socket
}

func (s server) String() string {
	if s.ip != "" {
		return net.JoinHostPort(s.ip, strconv.Itoa(int(s.port)))
	}
	_, address := pgconn.NetworkAddress(s.name, s.port)
	return address
}

// targetsOf returns what pgx tries in turn: each host, once for each TLS mode that c allows.
func targetsOf(c *pgconn.Config) []*pgconn.FallbackConfig {
	first := &pgconn.FallbackConfig{Host: c.Host, Port: c.Port, TLSConfig: c.TLSConfig}
	return append([]*pgconn.FallbackConfig{first}, c.Fallbacks...)
}

func hostsOf(c *pgconn.Config) (hosts []host) {
	for _, t := range targetsOf(c) {
		if h := (host{t.Host, t.Port}); !slices.Contains(hosts, h) {
			hosts = append(hosts, h)
		}
	}
	return hosts
}

// setHosts reduces c to the given hosts, in that order. At least one of them must be in c.
func setHosts(c *pgconn.Config, hosts ...host) {
	var targets []*pgconn.FallbackConfig
	all := targetsOf(c)
	for _, h := range hosts {
		for _, t := range all {
			if h == (host{t.Host, t.Port}) {
				targets = append(targets, t)
			}
		}
	}
	c.Host, c.Port, c.TLSConfig = targets[0].Host, targets[0].Port, targets[0].TLSConfig
	c.Fallbacks = targets[1:]
}

// moveToFront moves item to the front of list, if list contains it.
func moveToFront[T comparable](list []T, item T) []T {
	if i := slices.Index(list, item); i > 0 {
		return slices.Concat(list[i:i+1], list[:i], list[i+1:])
	}
	return list
}

// preferServer makes c try s first, even if an outdated DNS response omits its address.
func preferServer(c *pgconn.Config, s server) {
	setHosts(c, moveToFront(hostsOf(c), s.host)...)
	lookup := c.LookupFunc
	c.LookupFunc = func(ctx context.Context, name string) ([]string, error) {
		ips, err := lookup(ctx, name)
		if name != s.name {
			return ips, err
		}
		others := slices.DeleteFunc(ips, func(ip string) bool { return ip == s.ip })
		return append([]string{s.ip}, others...), nil
	}
}

// serverConn is a connection outside any pool.
type serverConn struct {
	*pgx.Conn
	server  server
	sockets *socketGroup
}

// close closes the connection without waiting for the server.
func (c *serverConn) close(ctx context.Context) {
	_ = c.Close(ctx) // fails if the server is gone
	c.sockets.close()
	<-c.PgConn().CleanupDone()
}

// serverSearch finds a usable server among the hosts and addresses of a database URL. It is used
// only once.
//
// pgx would try them in turn, and wait for the whole connection timeout on each dead machine. A
// short timeout is no remedy, because it would lock out a slow server. The attempts of a search
// therefore overlap, and the first one that succeeds ends the others.
type serverSearch struct {
	config    func() *pgx.ConnConfig // returns a new copy for each call
	preferred server                 // tried first; may be zero
	// check, if set, must accept the connection. It is called for one connection at a time.
	check  pgconn.ValidateConnectFunc
	jitter *retry.Jitter // only repeatUntilFound needs it

	stop   context.CancelFunc
	rounds sync.WaitGroup

	checkMu     chanLock // held while a callback runs; guards the next two fields
	checkFailed bool
	found       *serverConn

	mu       sync.Mutex       // guards failures
	failures map[string]error // by address, since the last call to takeFailures
}

// connectOnce connects to one of the servers in c. It tries each of them once.
func connectOnce(ctx context.Context, c *pgx.ConnConfig) (*serverConn, error) {
	s := serverSearch{config: c.Copy, checkMu: make(chanLock, 1)}
	ctx, s.stop = context.WithCancel(ctx)
	defer s.stop()
	s.tryHosts(ctx)
	if s.found == nil {
		return nil, s.takeFailures()
	}
	return s.found, nil
}

// repeatUntilFound tries all servers in rounds. It returns nil only if ctx is done.
//
// A round does not wait for the attempts of earlier rounds, because a name or a proxy may lead to
// another server by now. onFailure is called after each round without success, but never at the
// same time as s.check. Until patience has passed, a round that is merely slow does not count.
func (s *serverSearch) repeatUntilFound(
	ctx context.Context, patience time.Duration, onFailure func(error),
) *serverConn {
	s.checkMu = make(chanLock, 1)
	ctx, s.stop = context.WithCancel(ctx)
	defer s.stop()
	for n, start := 1, time.Now(); ctx.Err() == nil; n++ {
		nextRoundAt := time.Now().Add(connectBackoff.Delay(n, s.jitter.Uint64()))
		roundEnded := make(chan struct{})
		s.rounds.Go(func() {
			defer close(roundEnded)
			s.tryHosts(ctx)
		})
		isSlow := false
		select {
		case <-roundEnded:
		case <-time.After(connectBackoff.Max):
			isSlow = true
		}
		s.checkMu.Lock() // also keeps connections from piling up behind a slow check
		if ctx.Err() == nil && (!isSlow || s.checkFailed || time.Since(start) >= patience) {
			onFailure(s.takeFailures())
		}
		s.checkMu.Unlock()
		_ = retry.Sleep(ctx, time.Until(nextRoundAt))
	}
	s.rounds.Wait()
	return s.found
}

// tryStaggered calls try for each item, as soon as the previous call has returned or has run for
// attemptDelay. It returns when all calls have returned.
func tryStaggered[T any](ctx context.Context, items []T, try func(T)) {
	var calls sync.WaitGroup
	defer calls.Wait()
	for _, item := range items {
		if ctx.Err() != nil {
			return
		}
		returned := make(chan struct{})
		calls.Go(func() {
			defer close(returned)
			try(item)
		})
		select {
		case <-returned:
		case <-time.After(attemptDelay):
		}
	}
}

func (s *serverSearch) tryHosts(ctx context.Context) {
	c := s.config()
	tryStaggered(ctx, moveToFront(hostsOf(&c.Config), s.preferred.host), func(h host) {
		ips := []string{""}
		if network, _ := pgconn.NetworkAddress(h.name, h.port); network == "tcp" {
			var err error
			if ips, err = c.LookupFunc(ctx, h.name); err != nil {
				s.recordFailure(h.name, err)
				return
			}
		}
		tryStaggered(ctx, moveToFront(ips, s.preferred.ip), func(ip string) {
			s.tryServer(ctx, c.Copy(), server{h, ip})
		})
	})
}

// tryServer either ends the search or records a failure.
func (s *serverSearch) tryServer(ctx context.Context, c *pgx.ConnConfig, target server) {
	s.recordFailure(target.String(), nil)
	setHosts(&c.Config, target.host)
	c.LookupFunc = func(context.Context, string) ([]string, error) { return []string{target.ip}, nil }
	conn := &serverConn{server: target, sockets: newSocketGroup()}
	conn.sockets.include(&c.Config)

	// End the attempt by closing its socket. A canceled context would wait for a cancel request.
	attemptCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	if c.ConnectTimeout > 0 {
		defer time.AfterFunc(c.ConnectTimeout, cancel).Stop()
		c.ConnectTimeout = 0
	}
	keepOpen := context.AfterFunc(attemptCtx, conn.sockets.close)
	var err error
	conn.Conn, err = pgx.ConnectConfig(context.WithoutCancel(ctx), c)
	if !keepOpen() {
		if err == nil {
			conn.close(ctx)
		}
		return
	}
	if err != nil {
		conn.sockets.close()
		s.recordFailure(target.String(), err)
		return
	}

	s.checkMu.Lock()
	defer s.checkMu.Unlock()
	if err = ctx.Err(); err == nil && s.check != nil {
		err = s.check(ctx, conn.PgConn())
	}
	if err != nil {
		conn.close(context.WithoutCancel(ctx))
		s.checkFailed = true
		s.recordFailure(target.String(), fmt.Errorf("%v: %w", target, err))
		return
	}
	scanTimesInUTC(conn.Conn)
	s.found = conn
	s.stop()
}

// recordFailure records why address is unusable. A nil err records that an attempt has begun.
func (s *serverSearch) recordFailure(address string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.failures == nil {
		s.failures = map[string]error{}
	}
	if err != nil || s.failures[address] == nil {
		s.failures[address] = err
	}
}

func (s *serverSearch) takeFailures() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var errs searchError
	for _, address := range slices.Sorted(maps.Keys(s.failures)) {
		err := s.failures[address]
		if err == nil {
			err = fmt.Errorf("%s: %w", address, errNoResponse)
		}
		errs = append(errs, err)
	}
	clear(s.failures)
	if len(errs) == 0 {
		return searchError{fmt.Errorf("look up the host: %w", errNoResponse)}
	}
	return errs
}

// searchError holds an error for each address that a serverSearch has tried.
type searchError []error

func (e searchError) Error() string   { return errors.Join(e...).Error() }
func (e searchError) Unwrap() []error { return e }
