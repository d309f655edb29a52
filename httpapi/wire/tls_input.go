package wire

import (
	"errors"
	"net"
)

// maxTLSBytesWithoutData is how much a client may send before TLS yields a byte of a request: a
// handshake and one full record. Package crypto/tls would buffer a handshake message of up to
// 256 KiB, even after the handshake.
const maxTLSBytesWithoutData = 28 << 10

var errTLSWithoutData = errors.New("the client sends TLS records without application data")

// tlsInput sits below a tls.Conn, and limits and measures what that tls.Conn buffers.
type tlsInput struct {
	net.Conn
	owner *httpConn // set by Server.serveConn

	bytesWithoutData int // read since the tls.Conn last returned data
	peakMemory       int // an estimate of the tls.Conn's input buffers, in bytes
}

func (in *tlsInput) Read(p []byte) (int, error) {
	allowed := maxTLSBytesWithoutData - in.bytesWithoutData
	if allowed == 0 {
		return 0, errTLSWithoutData
	}
	// p is the free part of the record buffer, which grows as soon as a record announces its size.
	in.peakMemory = max(in.peakMemory, len(p)+bufferGrowthFactor*in.bytesWithoutData)
	in.owner.updateCharge(0)
	n, err := in.Conn.Read(p[:min(len(p), allowed)])
	in.bytesWithoutData += n
	return n, err
}
