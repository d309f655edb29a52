//go:build system

package email

import (
	"crypto/tls"
	"testing"

	"forebay/appliance/test/testenv/fakes"
)

func TestPeoplesEmailsAreLeftAloneOnDovecot(t *testing.T) {
	address, tlsConfig := fakes.StartDovecot(t)
	conn, err := tls.Dial("tcp", address, tlsConfig)
	if err != nil {
		t.Fatal(err)
	}
	checkPeoplesEmailsAreLeftAlone(t, conn, newMailboxChannel(t, address, tlsConfig), true)
}
