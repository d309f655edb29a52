package wire

import (
	"crypto/tls"
	"errors"
	"net"
	"os"
)

// maxTLSBytesWithoutData is how much a client may send before TLS yields a byte of a request: a
// handshake and one full record. Package crypto/tls would buffer a handshake message of up to
// 256 KiB, even after the handshake.
const maxTLSBytesWithoutData = 28 << 10

const (
	// ordinaryInputBytes is the input that tlsBytes covers. A ClientHello with a post-quantum key
	// is slightly larger, and still fits in MinConnBytes.
	ordinaryInputBytes = 1280
	// parsedHelloFactor is the memory for each byte of a parsed ClientHello, in which a key share
	// of five bytes becomes a struct of 32.
	parsedHelloFactor = 9
	cipherStateBytes  = 4 << 10
	// maxALPNProtocols is several times what any client offers (RFC 7301).
	maxALPNProtocols = 32
)

var errTLSWithoutData = errors.New("the client sends TLS records without application data")

// AdmitClientHello is the tls.Config.GetConfigForClient function for TLSServer. It rejects a long
// list of ALPN protocols, with which even a ClientHello of ordinary size would take more than it is
// charged. It then waits until the server has a CPU for the handshake.
func AdmitClientHello(hello *tls.ClientHelloInfo) (*tls.Config, error) {
	if len(hello.SupportedProtos) > maxALPNProtocols {
		return nil, errors.New("the client offers too many application protocols")
	}
	return nil, hello.Conn.(*tlsInput).handshake.acquireSlot(hello.Context())
}

// tlsInput sits below a tls.Conn, and limits and measures what that tls.Conn buffers.
type tlsInput struct {
	net.Conn
	owner     *httpConn         // set by Server.serveConn
	handshake *pendingHandshake // nil once the handshake has ended

	handshakeDone    bool
	bytesWithoutData int // read since the tls.Conn last returned data
	peakBufferBytes  int // an estimate of the tls.Conn's input buffers
}

// estimateMemory returns the bytes that the tls.Conn holds because of its input.
func (in *tlsInput) estimateMemory() int {
	if in.handshakeDone {
		return in.peakBufferBytes + cipherStateBytes
	}
	return in.peakBufferBytes + parsedHelloFactor*max(in.bytesWithoutData-ordinaryInputBytes, 0)
}

func (in *tlsInput) Read(p []byte) (int, error) {
	allowed := maxTLSBytesWithoutData - in.bytesWithoutData
	if allowed == 0 {
		return 0, errTLSWithoutData
	}
	// p is the free part of the record buffer, which grows as soon as a record announces its size.
	buffered := bufferGrowthFactor * max(in.bytesWithoutData-ordinaryInputBytes, 0)
	in.peakBufferBytes = max(in.peakBufferBytes, len(p)+buffered)
	in.owner.updateCharge(0)
	p = p[:min(len(p), allowed)]
	n, err := in.Conn.Read(p)
	for in.handshake != nil && errors.Is(err, os.ErrDeadlineExceeded) && in.handshake.renew() {
		n, err = in.Conn.Read(p)
	}
	in.bytesWithoutData += n
	return n, err
}

// Write releases the handshake's slot first, because a slot must never wait for the client. A
// server always responds to a ClientHello before it reads again.
func (in *tlsInput) Write(p []byte) (int, error) {
	if in.handshake != nil {
		in.handshake.releaseSlot()
		in.handshake.renew()
	}
	return in.Conn.Write(p)
}
