package peernet

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
)

func TestOnlyAddressesOfNodesMayHaveManyUnfinishedHandshakes(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir, addresses := t.TempDir(), map[uint16]string{}
		if _, err := GenerateCertificates(dir, dir, []uint16{1, 2}); err != nil {
			t.Fatal(err)
		}
		start := func(node uint16) *Net {
			cert, key := NodeCertFileNames(node)
			return startNet(t, node, "a", TLSFiles{CertFile: filepath.Join(dir, cert),
				KeyFile: filepath.Join(dir, key), CAFile: filepath.Join(dir, CAFile)}, addresses)
		}
		start(1)
		const attempts = 200
		checkOpenConns := func(node uint16, want int) {
			t.Helper()
			open := 0
			for range attempts {
				conn := sim.Dial(t, addresses[node])
				_ = conn.SetDeadline(time.Now().Add(time.Millisecond))
				if _, err := conn.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
					open++
				}
			}
			if open != want {
				t.Errorf("%d connections stayed open, want %d", open, want)
			}
			time.Sleep(handshakeTimeout)
		}
		checkOpenConns(1, maxAnonymousConns/2)
		checkOpenConns(1, maxAnonymousConns/2) // failed handshakes free their slots, and earn nothing
		// All simulated hosts have the same address.
		if err := callEcho(t, start(2), 1); err != nil {
			t.Fatal(err)
		}
		checkOpenConns(1, attempts)
		checkOpenConns(2, attempts)
	})
}
