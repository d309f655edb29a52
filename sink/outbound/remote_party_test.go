package outbound_test

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/crypto/chacha20poly1305"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/sink/channel/webhook"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

// world is a node's outbound side, and a network in which every address leads to one remote party.
//
// The remote party keeps nothing once serve has returned, although its connection stays open. What
// remains on the heap is therefore the node's.
type world struct {
	sink.Network
	t        *testing.T
	listener net.Listener
	root     *issuer
	serve    func(*peer)
	addrs    func() []netip.Addr // the answer to every lookup

	pool     *outbound.ConnectionPool
	resolver *outbound.Resolver
	webhooks *webhook.Channel
}

func newWorld(t *testing.T) *world {
	w := &world{t: t, Network: sim.NetworkOf(t).Host("node"), listener: sim.Listen(t),
		root: newIssuer("root", nil), pool: &outbound.ConnectionPool{},
		addrs: func() []netip.Addr { return []netip.Addr{netip.MustParseAddr("93.184.216.34")} }}
	outbound.TrustOnly(t, w.root.cert)
	w.resolver = &outbound.Resolver{Network: w}
	w.webhooks = webhook.New(webhook.Config{Settings: webhook.Settings{Timeout: 15 * time.Second},
		Resolver: w.resolver, Pool: w.pool, Accounts: oneSecret{}})
	t.Cleanup(func() { w.listener.Close(); w.webhooks.Close() })
	go func() {
		for {
			socket, err := w.listener.Accept()
			if err != nil {
				return
			}
			go w.serve(&peer{Conn: socket, socket: socket, world: w})
		}
	}()
	return w
}

func (w *world) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	return w.addrs(), nil
}

func (w *world) DialContext(ctx context.Context, network, _ string) (net.Conn, error) {
	return w.Network.DialContext(ctx, network, w.listener.Addr().String())
}

type oneSecret struct{}

func (oneSecret) WebhookSecret(message.AccountID) (message.WebhookSecret, error) {
	return message.WebhookSecret{Secret: "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"}, nil
}

func (oneSecret) PlatformOf(message.AccountID) (account.Platform, bool) {
	return account.Platform{}, false
}

func (w *world) send(channel sink.Channel, account, to string) (sink.SendResult, error) {
	return channel.Send(w.t.Context(), &sink.Delivery{Attempt: 1, Record: message.Record{
		ID:      message.NewID(1_800_000_000_000, 1, 1, message.Normal, 7),
		Message: message.Message{Account: account, To: to, Subject: "Hello", Body: "text"}}})
}

// issuer is a certificate authority.
type issuer struct {
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

var serverKey = sync.OnceValue(newKey)

func newKey() *ecdsa.PrivateKey { return must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)) }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// newIssuer returns a CA whose certificate is signed by parent, or by itself if parent is nil.
func newIssuer(name string, parent *issuer) *issuer {
	ca := &issuer{key: newKey(), cert: &x509.Certificate{Subject: pkix.Name{CommonName: name},
		IsCA: true, BasicConstraintsValid: true}}
	ca.cert = must(x509.ParseCertificate(cmp.Or(parent, ca).sign(ca.cert, &ca.key.PublicKey)))
	return ca
}

// sign returns a certificate with a new serial number, because Go shares equal certificates.
func (ca *issuer) sign(template *x509.Certificate, key *ecdsa.PublicKey) []byte {
	template.SerialNumber, template.NotAfter = nil, time.Now().AddDate(1, 0, 0)
	return must(x509.CreateCertificate(rand.Reader, template, ca.cert, key, ca.key))
}

// leaf returns a certificate for *.example.com and for further names, which are DER values.
func (ca *issuer) leaf(names []byte) []byte {
	const wildcard = "\x82\x0d*.example.com"
	list := asn1.RawValue{Tag: asn1.TagSequence, IsCompound: true, Bytes: append([]byte(wildcard), names...)}
	subjectAltName := pkix.Extension{Id: asn1.ObjectIdentifier{2, 5, 29, 17}, Value: must(asn1.Marshal(list))}
	return ca.sign(&x509.Certificate{ExtraExtensions: []pkix.Extension{subjectAltName}}, &serverKey().PublicKey)
}

// emptyURIs returns the names that grow most when they are parsed: from 2 bytes to a url.URL.
func emptyURIs(n int) []byte { return bytes.Repeat([]byte{0x86, 0}, n) }

func hostNames(n int) (names []byte) {
	for i := range n {
		name := fmt.Sprintf("www.customer-%04d.example.org", i)
		names = append(append(names, 0x82, byte(len(name))), name...)
	}
	return names
}

// peer is the remote party's end of a connection.
type peer struct {
	net.Conn          // socket, or a *tls.Conn on top of it
	socket   net.Conn // never closed, unless a test does so
	world    *world
}

func chainOf(certs ...[]byte) *tls.Config {
	return &tls.Config{Certificates: []tls.Certificate{{Certificate: certs, PrivateKey: serverKey()}}}
}

// validChain returns a configuration with a trusted leaf, followed by the unused certificates.
func (p *peer) validChain(unused ...[]byte) *tls.Config {
	return chainOf(append([][]byte{p.world.root.leaf(nil)}, unused...)...)
}

func (p *peer) startTLS(config *tls.Config) *peer {
	conn := tls.Server(p.socket, config)
	_ = conn.Handshake()
	p.Conn = conn
	return p
}

// stallHandshake sends the server's first flight without its last bytes.
func (p *peer) stallHandshake(config *tls.Config, withheldBytes int) {
	flight := &recordingConn{Conn: p.socket}
	_ = tls.Server(flight, config).Handshake()
	_, _ = p.socket.Write(flight.written[:len(flight.written)-withheldBytes])
}

// recordingConn keeps what is written to it, and then refuses to read.
type recordingConn struct {
	net.Conn
	written []byte
}

func (c *recordingConn) Write(p []byte) (int, error) {
	c.written = append(c.written, p...)
	return len(p), nil
}

func (c *recordingConn) Read(p []byte) (int, error) {
	if c.written != nil {
		return 0, io.EOF
	}
	return c.Conn.Read(p)
}

// respond reads a request with HTTP/1.1, and writes the response.
func (p *peer) respond(response string) *peer {
	if req, err := http.ReadRequest(bufio.NewReader(p)); err == nil {
		_, _ = io.Copy(io.Discard, req.Body)
		_, _ = io.WriteString(p, response)
	}
	return p
}

const responseOK = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"

// lastResponse returns a response after which the client closes the connection.
func lastResponse(status int, body string) string {
	return fmt.Sprintf("HTTP/1.1 %d X\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s", status, len(body), body)
}

// distinctNames returns about size bytes of the shortest names, each followed by suffix.
func distinctNames(size int, suffix string) string {
	var names strings.Builder
	for i := int64(0); names.Len() < size; i++ {
		names.WriteString(strconv.FormatInt(i, 36) + suffix)
	}
	return names.String()
}

// awaitHTTP2Request returns at the end of the first request, which has stream 1.
func (p *peer) awaitHTTP2Request(config *tls.Config) *http2.Framer {
	config.NextProtos = []string{"h2"}
	_, _ = io.CopyN(io.Discard, p.startTLS(config), int64(len(http2.ClientPreface)))
	framer := http2.NewFramer(p, p)
	_ = framer.WriteSettings()
	for {
		frame, err := framer.ReadFrame()
		if data, ok := frame.(*http2.DataFrame); err != nil || ok && data.StreamEnded() {
			return framer
		}
	}
}

// headerBlock encodes the status 200 and pairs of names and values.
func headerBlock(pairs ...string) []byte {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for pair := range slices.Chunk(append([]string{":status", "200"}, pairs...), 2) {
		_ = encoder.WriteField(hpack.HeaderField{Name: pair[0], Value: pair[1]})
	}
	return block.Bytes()
}

// sendHandshakeMessageAfterHandshake completes a handshake with TLS 1.3, and then sends size bytes
// of a Certificate message of 256 KiB. Go's server cannot, so this function encrypts the records
// itself (RFC 8446 §5.2 and §7.3).
func (p *peer) sendHandshakeMessageAfterHandshake(size int) {
	var keyLog strings.Builder
	config := p.validChain()
	config.KeyLogWriter, config.SessionTicketsDisabled = &keyLog, true
	state := p.startTLS(config).Conn.(*tls.Conn).ConnectionState()
	_, line, _ := strings.Cut(keyLog.String(), "SERVER_TRAFFIC_SECRET_0")
	secret := must(hex.DecodeString(strings.Fields(line)[1]))
	expand := func(label string, n int) []byte {
		info := append([]byte{0, byte(n), byte(6 + len(label))}, "tls13 "+label+"\x00"...)
		return must(hkdf.Expand(sha256.New, secret, string(info), n))
	}
	aead := must(cipher.NewGCM(must(aes.NewCipher(expand("key", 16)))))
	if state.CipherSuite == tls.TLS_CHACHA20_POLY1305_SHA256 { // the CPU has no AES instructions
		aead = must(chacha20poly1305.New(expand("key", 32)))
	}
	const typeCertificate, typeApplicationData = 11, 23
	sequence := byte(0)
	for fragment := range slices.Chunk(append([]byte{typeCertificate, 4, 0, 0}, make([]byte, size)...), 16<<10) {
		nonce := expand("iv", 12)
		nonce[11] ^= sequence
		sequence++
		header := binary.BigEndian.AppendUint16([]byte{typeApplicationData, 3, 3},
			uint16(len(fragment)+1+aead.Overhead()))
		_, _ = p.socket.Write(slices.Concat(header,
			aead.Seal(nil, nonce, append(fragment, outbound.RecordTypeHandshake), header)))
	}
}

// relay speaks SMTP until it has accepted one email. It upgrades to TLS with config.
func (p *peer) relay(config *tls.Config, extensions, finalReply string) {
	lines := bufio.NewScanner(p)
	reply := func(text string) { _, _ = io.WriteString(p, text+"\r\n") }
	reply("220 ready")
	for isData := false; lines.Scan(); {
		switch command, _, _ := strings.Cut(lines.Text(), " "); {
		case command == ".":
			reply(finalReply)
			return
		case isData:
		case command == "EHLO":
			reply("250-relay\r\n" + extensions + "250 STARTTLS")
		case command == "STARTTLS":
			reply("220 go ahead")
			lines = bufio.NewScanner(p.startTLS(config))
		case command == "DATA":
			isData = true
			reply("354 go ahead")
		default:
			reply("250 ok")
		}
	}
}

// peekServerName returns the name in the ClientHello, which a handshake can still read afterward.
func (p *peer) peekServerName() string {
	var hello bytes.Buffer
	probe := tls.Server(&recordingConn{Conn: replacedReader{p.socket, io.TeeReader(p.socket, &hello)}}, &tls.Config{})
	_ = probe.Handshake() // fails for lack of a certificate
	p.socket = replacedReader{p.socket, io.MultiReader(&hello, p.socket)}
	return probe.ConnectionState().ServerName
}

type replacedReader struct {
	net.Conn
	reader io.Reader
}

func (c replacedReader) Read(p []byte) (int, error) { return c.reader.Read(p) }

// closeAfterClient closes the socket once the client has done so.
func (p *peer) closeAfterClient() {
	_, _ = io.Copy(io.Discard, p.socket)
	_ = p.socket.Close()
}
