package httpapi

import (
	"errors"
	"net/http"
	"testing"

	"forebay/wal/message"
)

// TestCheckAcceptingAgreesWithSubmissions tries every combination of the conditions under which the
// API rejects the submissions of all accounts.
func TestCheckAcceptingAgreesWithSubmissions(t *testing.T) {
	walErrors := []error{nil, message.ErrWALFull, message.ErrDiskStalled, errors.New("the WAL has failed")}
	for _, walErr := range walErrors {
		for level := range PressureLevel(len(pressurePolicies)) {
			for _, draining := range []bool{false, true} {
				f := newFixture(t, func(c *Config) {
					c.Health = fakeHealth{pressure: func() PressureLevel { return level }}
				})
				f.wal.appendErr = func(*message.Message) error { return walErr }
				if draining {
					f.API.Drain(0)
				}
				err := f.API.CheckAccepting()
				status := f.callHandler("POST", "/v1/messages", `{"channel":"archive","body":"b"}`).Code
				if (err == nil) != (status == http.StatusAccepted) {
					t.Errorf(
						"WAL error %v, pressure level %d, draining %v: got status %d, but CheckAccepting returned %v",
						walErr, level, draining, status, err)
				}
			}
		}
	}
}
