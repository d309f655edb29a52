package outbound_test

import (
	"bytes"
	"compress/gzip"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"net/url"
	"regexp"
	"runtime"
	"runtime/metrics"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/channel/email"
	"forebay/sink/channel/gateway"
	"forebay/sink/channel/whatsapp"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

// A visit makes one request to a host. It returns what the caller keeps besides the error.
type visit func(w *world, host string) (any, error)

func sendWebhook(w *world, host string) (any, error) {
	return w.send(w.webhooks, "acme", "https://"+host)
}

// resumeSession sends a webhook on a second connection. The remote party must close the first.
func resumeSession(w *world, host string) (any, error) {
	if _, err := sendWebhook(w, host); err != nil {
		return nil, err
	}
	return sendWebhook(w, host)
}

func sendToProvider(w *world, host string) (any, error) {
	channel := must(gateway.New(gateway.Settings{URL: message.Secret("https://" + host + "/"),
		Method: "POST", Body: "{{urlquery .Body}}", MessageIDPointer: "/id",
		Headers: map[string]message.Secret{"Content-Type": "application/x-www-form-urlencoded"}},
		outbound.Dialer{Resolver: w.resolver}, w.pool))
	return w.send(channel, "acme", "+4915112345678")
}

func sendToWhatsApp(w *world, host string) (any, error) {
	channel := must(whatsapp.New(whatsapp.Config{Settings: whatsapp.Settings{BaseURL: "https://" + host},
		Dialer: &outbound.Dialer{Resolver: w.resolver}, Pool: w.pool,
		SignMessageID: func(string, message.ID) string { return "tag" }}))
	return w.send(channel, "acme", "+4915112345678")
}

func newEmailChannel(w *world, host string, oauth email.OAuth) *email.Channel {
	dialer := &outbound.Dialer{Resolver: w.resolver}
	return must(email.New(email.Config{Resolver: w.resolver, OAuthTokenTransport: dialer.NewTransport(w.pool),
		Settings: email.Settings{Host: host, Port: 587, TLS: email.TLSStartTLS, From: "a@example.org",
			HeloName: "node.example.org", OAuth: oauth}}))
}

// sendEmail keeps the channel, and so its idle connection.
func sendEmail(w *world, host string) (any, error) {
	channel := newEmailChannel(w, host, email.OAuth{})
	result, err := w.send(channel, "acme", "b@example.org")
	return []any{channel, result}, err
}

// resumingServer lets a client's first connection store a session, and passes its second to resume.
func resumingServer(leafNames []byte, unusedNames []byte, resume func(*peer, *tls.Config)) func(*peer) {
	var visited sync.Map // by host
	return func(p *peer) {
		host := p.peekServerName()
		config := chainOf(p.world.root.leaf(leafNames))
		if unusedNames != nil {
			config = p.validChain(p.world.root.leaf(unusedNames))
		}
		config.SetSessionTicketKeys([][32]byte{{1}})
		if _, isSecond := visited.LoadOrStore(host, true); isSecond {
			resume(p, config)
		} else {
			p.startTLS(config).respond(lastResponse(200, "")).Close()
		}
	}
}

func respondIfResumed(p *peer, config *tls.Config) {
	if p.startTLS(config).Conn.(*tls.Conn).ConnectionState().DidResume {
		p.respond(responseOK)
	}
}

func withTLS12(config *tls.Config) *tls.Config {
	config.MaxVersion = tls.VersionTLS12
	return config
}

func withTimestamps(config *tls.Config, n int) *tls.Config {
	config.Certificates[0].SignedCertificateTimestamps = slices.Repeat([][]byte{{1}}, n)
	return config
}

func responds(response string) func(*peer) {
	return func(p *peer) { p.startTLS(p.validChain()).respond(response) }
}

func respondsAndCloses(status int, body string) func(*peer) {
	return func(p *peer) { p.startTLS(p.validChain()).respond(lastResponse(status, body)).Close() }
}

func gzipped(text string) string {
	var compressed bytes.Buffer
	w := gzip.NewWriter(&compressed)
	_, _ = io.WriteString(w, text)
	_ = w.Flush() // the stream has no end
	return compressed.String()
}

var errInFlight = errors.New("the request is in flight")

// These are the budgets that the manual gives for what the pool does not hold.
const (
	// resultBytes covers an attempt's texts (message.MaxAttemptTextBytes) and its structs.
	resultBytes          = 4 << 10
	relayConnectionBytes = 2 << 20
)

// TestRemotePartiesCannotExceedTheirCharge lists the places where bytes from a remote party stay in
// memory, either after their request or for as long as the party cares to stall it. Each place gets
// its worst input, and must then take no more memory than it is charged for.
func TestRemotePartiesCannotExceedTheirCharge(t *testing.T) {
	testenv.SkipIfShort(t)
	megabyte := strings.Repeat("x", 1<<20-100)
	for _, place := range []struct {
		name    string
		serve   func(*peer)
		addrs   int    // in each DNS answer, if not one
		visit   visit  // nil means sendWebhook
		wantErr string // a regular expression
		budget  int    // for each visit, besides the charges of the pool and the resolver
	}{
		{name: "ordinary receiver", serve: responds(responseOK)},
		{name: "ordinary receiver that takes its time", wantErr: "in flight", serve: responds("")},
		{name: "ordinary receiver with HTTP/2", wantErr: "in flight", serve: func(p *peer) {
			p.awaitHTTP2Request(p.validChain())
		}},

		// A connection keeps its handshake.
		{name: "names in an unused certificate", serve: func(p *peer) {
			p.startTLS(p.validChain(p.world.root.leaf(emptyURIs(30_000)))).respond(responseOK)
		}},
		{name: "names in a valid leaf", serve: func(p *peer) {
			p.startTLS(chainOf(p.world.root.leaf(emptyURIs(30_000)))).respond(responseOK)
		}},
		{name: "names in a valid leaf with TLS 1.2", serve: func(p *peer) {
			p.startTLS(withTLS12(chainOf(p.world.root.leaf(emptyURIs(30_000))))).respond(responseOK)
		}},
		{name: "names in a valid intermediate", serve: func(p *peer) {
			ca := newIssuer("intermediate", p.world.root)
			ca.cert.URIs = slices.Repeat([]*url.URL{{}}, 30_000)
			p.startTLS(chainOf(ca.leaf(nil), p.world.root.sign(ca.cert, &ca.key.PublicKey))).respond(responseOK)
		}},
		{name: "names in a rejected certificate", wantErr: "certificate signed by unknown authority",
			serve: func(p *peer) {
				p.startTLS(chainOf(newIssuer("stranger", nil).leaf(emptyURIs(30_000)))).socket.Close()
			}},
		{name: "many small certificates", serve: func(p *peer) {
			unused := make([][]byte, 200)
			for i := range unused {
				unused[i] = p.world.root.sign(&x509.Certificate{}, &serverKey().PublicKey)
			}
			p.startTLS(p.validChain(unused...)).respond(responseOK)
		}},
		{name: "signed certificate timestamps", serve: func(p *peer) {
			p.startTLS(withTimestamps(p.validChain(), 20_000)).respond(responseOK)
		}},
		{name: "OCSP response", serve: func(p *peer) {
			config := p.validChain()
			config.Certificates[0].OCSPStaple = make([]byte, 60<<10)
			p.startTLS(config).respond(responseOK)
		}},
		{name: "session ticket", serve: func(p *peer) {
			config := p.validChain()
			config.WrapSession = func(tls.ConnectionState, *tls.SessionState) ([]byte, error) {
				return make([]byte, 60<<10), nil
			}
			p.startTLS(config).respond(responseOK)
		}},
		{name: "unfinished message after the handshake", wantErr: "in flight",
			serve: func(p *peer) { p.sendHandshakeMessageAfterHandshake(60 << 10) }},
		{name: "huge message after the handshake", wantErr: "TLS handshake exceeds 64 KiB",
			serve: func(p *peer) { p.sendHandshakeMessageAfterHandshake(250 << 10); p.closeAfterClient() }},

		// A stalled handshake keeps what it has parsed.
		{name: "stall after a certificate's names", wantErr: "in flight", serve: func(p *peer) {
			p.stallHandshake(chainOf(p.world.root.leaf(emptyURIs(30_000))), 10)
		}},
		{name: "stall after timestamps", wantErr: "in flight", serve: func(p *peer) {
			p.stallHandshake(withTimestamps(p.validChain(), 20_000), 10)
		}},
		{name: "stall after a list of one-byte certificates", wantErr: "in flight", serve: func(p *peer) {
			p.stallHandshake(withTLS12(p.validChain(slices.Repeat([][]byte{{1}}, 15_000)...)), 20)
		}},

		// A stored session is parsed again for each handshake.
		{name: "session with names in its leaf", visit: resumeSession,
			serve: resumingServer(emptyURIs(6_000), nil, respondIfResumed)},
		{name: "session with names in an unused certificate", visit: resumeSession,
			serve: resumingServer(nil, emptyURIs(30_000), respondIfResumed)},
		{name: "stall while a session is resumed", visit: resumeSession, wantErr: "in flight",
			serve: resumingServer(emptyURIs(6_000), nil, func(*peer, *tls.Config) {})},

		// A response is kept until its body has been read.
		{name: "unfinished header", wantErr: "in flight",
			serve: responds("HTTP/1.1 200 OK\r\n" + distinctNames(16_000, ":\n"))},
		{name: "header before a stalled body", wantErr: "in flight",
			serve: responds("HTTP/1.1 200 OK\r\n" + distinctNames(16_000, ":\n") + "\r\n")},
		{name: "announced trailers", wantErr: "in flight", serve: responds("HTTP/1.1 200 OK\r\n" +
			"Transfer-Encoding: chunked\r\nTrailer: " + distinctNames(16_000, ",") + "\r\n\r\n")},
		{name: "large TLS records", serve: func(p *peer) {
			config := p.validChain()
			config.DynamicRecordSizingDisabled = true
			p.startTLS(config).respond("HTTP/1.1 200 OK\r\nContent-Length: 60000\r\n\r\n" + megabyte[:60_000])
		}},
		{name: "unfinished header with HTTP/2", wantErr: "in flight", serve: func(p *peer) {
			block := headerBlock(slices.Repeat([]string{"a", ""}, 490)...)
			framer := p.awaitHTTP2Request(p.validChain())
			_ = framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block})
			_, _ = p.Write([]byte{0, 0x40, 0, byte(http2.FrameContinuation), 0, 0, 0, 0, 1})
		}},
		{name: "unfinished field with HTTP/2", wantErr: "in flight", serve: func(p *peer) {
			block := headerBlock(strings.Repeat("|", 16_000), strings.Repeat("|", 16_000))
			framer := p.awaitHTTP2Request(p.validChain())
			_ = framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block[:16_000]})
			_ = framer.WriteContinuation(1, false, block[16_000:32_000])
		}},
		// Newer patch releases of Go count the announced names toward the limit of the header.
		{name: "announced trailers with HTTP/2", wantErr: "in flight|header list larger", serve: func(p *peer) {
			_ = p.awaitHTTP2Request(p.validChain()).WriteHeaders(http2.HeadersFrameParam{StreamID: 1, EndHeaders: true,
				BlockFragment: headerBlock("trailer", distinctNames(16_000, ","))})
		}},
		{name: "closed connection with HTTP/2", wantErr: "EOF", serve: func(p *peer) {
			block := headerBlock(strings.Repeat("|", 16_000), strings.Repeat("|", 16_000))
			framer := p.awaitHTTP2Request(withTimestamps(p.validChain(), 20_000))
			_ = framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block[:16_000]})
			_ = framer.WriteContinuation(1, false, block[16_000:32_000])
			p.Close()
		}},
		{name: "provider's stalled body", visit: sendToProvider, wantErr: "in flight",
			serve: responds("HTTP/1.1 200 OK\r\n\r\n" + megabyte)},
		{name: "provider's compressed body", visit: sendToProvider, wantErr: "in flight",
			serve: responds("HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\n" + gzipped(megabyte))},
		{name: "WhatsApp's unfinished header", visit: sendToWhatsApp, wantErr: "headers exceeded",
			serve: func(p *peer) {
				responds("HTTP/1.1 200 OK\r\n" + distinctNames(1<<18, ":\n"))(p)
				p.closeAfterClient()
			}},
		{name: "proxy's unfinished header", wantErr: "open a tunnel",
			serve: func(p *peer) { p.respond("HTTP/1.1 200 OK\r\n" + distinctNames(1<<18, ":\n")).closeAfterClient() },
			visit: func(w *world, host string) (any, error) {
				dialer := outbound.Dialer{Resolver: w.resolver, Proxy: &url.URL{Host: "proxy.example.com:3128"}}
				return dialer.DialContext(w.t.Context(), "tcp", host+":443")
			}},

		// The dispatcher keeps an attempt's result with its message, and its cause with its destination.
		{name: "receiver's malformed response", wantErr: "malformed HTTP response",
			serve: func(p *peer) { responds(strings.Repeat("\x00", 16_000) + "\r\n")(p); p.Close() }},
		{name: "provider's rejection", visit: sendToProvider, wantErr: "responded with 400",
			serve: respondsAndCloses(400, megabyte)},
		{name: "provider's message ID", visit: sendToProvider,
			serve: respondsAndCloses(200, `{"id":"1`+strings.Repeat(" ", 1<<19)+`"}`)},
		{name: "WhatsApp's message ID", visit: sendToWhatsApp,
			serve: respondsAndCloses(200, `{"messages":[{"id":"`+megabyte[:60_000]+`"}]}`)},
		{name: "WhatsApp's rejection", visit: sendToWhatsApp, wantErr: "responded with HTTP 400",
			serve: respondsAndCloses(400, `{"error":{"code":100,"message":"`+megabyte[:60_000]+`"}}`)},
		{name: "relay's queue ID",
			serve: func(p *peer) { p.relay(p.validChain(), "", "250 queued as 1 "+megabyte[:15_000]); p.Close() },
			visit: func(w *world, host string) (any, error) {
				channel := newEmailChannel(w, host, email.OAuth{})
				defer channel.Close()
				return w.send(channel, "acme", "b@example.org")
			}},

		// An email provider keeps its connections and its tokens, and an email its attachments.
		{name: "relay's certificate", visit: sendEmail, budget: relayConnectionBytes, serve: func(p *peer) {
			p.relay(chainOf(p.world.root.leaf(emptyURIs(30_000))), "", "250 ok")
		}},
		{name: "relay's timestamps and extensions", visit: sendEmail, budget: relayConnectionBytes,
			serve: func(p *peer) {
				p.relay(withTimestamps(p.validChain(), 20_000), "250-AUTH"+strings.Repeat(" ", 15_000)+"\r\n", "250 ok")
			}},
		{name: "relay's endless reply", visit: sendEmail, wantErr: "response exceeds 16 KiB", budget: 8 << 10,
			serve: func(p *peer) {
				p.relay(p.validChain(), "250-AUTH"+strings.Repeat(" ", 1<<18)+"\r\n", "250 ok")
				p.Close()
			}},
		{name: "token endpoint", wantErr: "tokens exceed 64 KiB", budget: 8 << 10,
			serve: respondsAndCloses(200, `{"expires_in":3600,"access_token":"`+megabyte+`"}`),
			visit: func(w *world, host string) (any, error) {
				channel := newEmailChannel(w, host, email.OAuth{TokenURL: "https://" + host})
				_, err := w.send(channel, "acme", "b@example.org")
				return channel, err
			}},
		{name: "attachment", budget: 512 << 10, serve: respondsAndCloses(200, megabyte[:500<<10]),
			visit: func(w *world, host string) (any, error) {
				return w.webhooks.Fetch(w.t.Context(), "https://"+host, 512<<10)
			}},

		// The resolver keeps names and their addresses.
		{name: "DNS answer", addrs: 4_000, visit: func(w *world, host string) (any, error) {
			return w.resolver.Lookup(w.t.Context(), host)
		}},
		{name: "host name in a redirect", wantErr: "no such host", visit: func(w *world, host string) (any, error) {
			_, err := w.resolver.Lookup(w.t.Context(), megabyte[:16_000]+host)
			return nil, errors.New(strings.Clone(err.Error()[16_000:]))
		}},
	} {
		t.Run(place.name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				w := newWorld(t)
				w.serve = place.serve
				if place.addrs > 0 {
					w.addrs = func() []netip.Addr {
						return slices.Repeat([]netip.Addr{netip.IPv6Loopback(), netip.IPv4Unspecified()}, place.addrs/2)
					}
				}
				if place.visit == nil {
					place.visit = sendWebhook
				}
				const visits = 10
				var mu sync.Mutex
				kept, errs := make([]any, 1+visits), slices.Repeat([]error{errInFlight}, 1+visits)
				start := func(i int) {
					go func() {
						result, err := place.visit(w, fmt.Sprintf("host%d.example.com", i))
						mu.Lock()
						defer mu.Unlock()
						kept[i], errs[i] = result, err
					}()
					synctest.Wait()
				}
				measure := func() (used, charged int) {
					mu.Lock()
					isStalled := errs[0] == errInFlight
					mu.Unlock()
					if !isStalled {
						// A stopped timer may keep a closed connection until the time for which it was set.
						time.Sleep(10 * time.Second)
						synctest.Wait()
					}
					return liveMemory(), w.pool.ChargedBytes() + w.resolver.ChargedBytes()
				}
				start(0) // initializes what all visits share
				usedBefore, chargedBefore := measure()
				for i := range visits {
					start(1 + i)
				}
				usedAfter, chargedAfter := measure()
				used, charge := (usedAfter-usedBefore)/visits, (chargedAfter-chargedBefore)/visits
				charge += resultBytes + place.budget
				t.Logf("each takes %d KiB, and is charged %d KiB", used>>10, charge>>10)
				if used > charge {
					t.Error("the place takes more memory than it is charged for")
				}
				mu.Lock()
				defer mu.Unlock()
				wantErr := regexp.MustCompile(place.wantErr)
				for _, err := range errs {
					if (err == nil) != (place.wantErr == "") || err != nil && !wantErr.MatchString(err.Error()) {
						t.Fatalf("got error %.300v, want %q", err, place.wantErr)
					}
				}
				runtime.KeepAlive(kept)
			})
		})
	}
}

// liveMemory returns the size of the heap after a collection, plus a typical stack for each
// goroutine. The runtime's own figure for stacks includes those that it keeps for reuse.
func liveMemory() int {
	// crypto/tls frees the keys of its certificate cache in cleanups, and a sync.Pool needs two
	// collections.
	cleanups := []metrics.Sample{{Name: "/gc/cleanups/queued:cleanups"}, {Name: "/gc/cleanups/executed:cleanups"}}
	for range 3 {
		runtime.GC()
		for metrics.Read(cleanups); cleanups[1].Value.Uint64() < cleanups[0].Value.Uint64(); metrics.Read(cleanups) {
			runtime.Gosched()
		}
	}
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int(stats.HeapAlloc) + runtime.NumGoroutine()*(8<<10)
}

func TestRealCertificateChainsWork(t *testing.T) {
	for name, chain := range map[string]func(root *issuer) *tls.Config{
		"1,000 names": func(root *issuer) *tls.Config {
			ca := newIssuer("intermediate", root)
			return chainOf(ca.leaf(hostNames(1000)), ca.cert.Raw)
		},
		"300 names and a new root that a trusted one has cross-signed": func(root *issuer) *tls.Config {
			newRoot := newIssuer("new root", nil)
			ca := newIssuer("intermediate", newRoot)
			return chainOf(ca.leaf(hostNames(300)), ca.cert.Raw, newRoot.cert.Raw,
				root.sign(new(*newRoot.cert), &newRoot.key.PublicKey))
		},
		"a trusted root that an unknown one has cross-signed": func(root *issuer) *tls.Config {
			ca := newIssuer("intermediate", root)
			return chainOf(ca.leaf(nil), newIssuer("old root", nil).sign(new(*root.cert), &root.key.PublicKey),
				ca.cert.Raw)
		},
		"a repeated leaf": func(root *issuer) *tls.Config {
			leaf := root.leaf(nil)
			return chainOf(leaf, leaf, root.cert.Raw)
		},
	} {
		for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
			t.Run(name+" with "+tls.VersionName(version), func(t *testing.T) {
				sim.Run(t, func(t *testing.T) {
					w := newWorld(t)
					config := chain(w.root)
					config.MaxVersion = version
					w.serve = func(p *peer) { p.startTLS(config).respond(lastResponse(200, "")).Close() }
					for range 3 { // a full handshake, and two that may resume
						if _, err := sendWebhook(w, "www.example.com"); err != nil {
							t.Fatal(err)
						}
					}
				})
			})
		}
	}
}

// The dispatcher lets all accounts together fill about four fifths of the slots.
func TestOrdinaryReceiversDoNotUseUpTheReserve(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newWorld(t)
		const limit = 50
		w.pool.SetLimit(limit)
		ca := newIssuer("intermediate", w.root)
		config := chainOf(ca.leaf(hostNames(200)), ca.cert.Raw)
		config.DynamicRecordSizingDisabled = true
		page := "HTTP/1.1 200 OK\r\n" + distinctNames(100, ": "+strings.Repeat("x", 50)+"\r\n") +
			"Content-Length: 50000\r\n\r\n" + strings.Repeat("<p>text</p>\n", 5000)[:50_000]
		w.serve = func(p *peer) {
			p.startTLS(config).respond(page)
			time.Sleep(10 * time.Second)
			p.respond(page)
		}
		var wg sync.WaitGroup
		for i := range limit * 4 / 5 {
			wg.Go(func() {
				for range 2 {
					if _, err := w.send(w.webhooks, fmt.Sprint(i),
						fmt.Sprintf("https://host%d.example.com", i)); err != nil {
						t.Error(err)
					}
				}
			})
			time.Sleep(100 * time.Millisecond)
		}
		wg.Wait()
	})
}

func TestHostileReceiversCostOnlyTheirAccountsConnections(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newWorld(t)
		const limit = 30
		w.pool.SetLimit(limit)
		var bystanderDials atomic.Int32
		w.serve = func(p *peer) {
			host := p.peekServerName()
			if strings.HasPrefix(host, "host") {
				p.stallHandshake(withTimestamps(p.validChain(), 10_000), 10)
				return
			}
			bystanderDials.Add(1)
			p.startTLS(chainOf(w.root.leaf(hostNames(300)))) // has an excess too
			if host == "busy.example.com" {
				time.Sleep(time.Second)
			}
			p.respond(responseOK).respond(responseOK)
		}
		var bystander, hostile sync.WaitGroup
		for _, host := range []string{"busy", "idle"} {
			bystander.Go(func() {
				for range 2 {
					if _, err := w.send(w.webhooks, "bystander", "https://"+host+".example.com"); err != nil {
						t.Error(err)
					}
					time.Sleep(time.Second)
				}
			})
		}
		errs := make(chan error, limit/3)
		for i := range limit / 3 {
			synctest.Wait()
			hostile.Go(func() {
				_, err := w.send(w.webhooks, "hostile", fmt.Sprintf("https://host%d.example.com", i))
				errs <- err
			})
		}
		synctest.Wait()
		if charged := w.pool.ChargedBytes(); charged > (limit+limit/3+2)*outbound.BytesPerConnection {
			t.Errorf("the connections take %d KiB", charged>>10)
		}
		if len(errs) == 0 {
			t.Error("no connection was closed")
		}
		for range len(errs) {
			err := sink.AsDeliveryError(<-errs)
			isRetriedWithoutBlame := err.Outcome == sink.OutcomeTemporaryFailure &&
				err.BreakerResult == breaker.OutcomeNeutral
			if !strings.Contains(err.Error(), "certificates or responses take too much memory") ||
				!isRetriedWithoutBlame {
				t.Errorf("got %v with %+v", err, err.Classification)
			}
		}
		bystander.Wait()
		hostile.Wait()
		if got := bystanderDials.Load(); got != 2 {
			t.Errorf("the bystander needed %d connections, want 2", got)
		}
		w.webhooks.Close()
		if charged := w.pool.ChargedBytes(); charged != 0 {
			t.Errorf("%d bytes are still charged", charged)
		}
	})
}
