package stops

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

func TestReportGateStaysClosedOnlyWhileTheReportsGetFewer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var gate reportGate
		outage := time.Now()
		for _, count := range []int{300, 200, 100, 150} {
			if gate.observe(outage, count); gate.isOpen(outage) {
				t.Fatalf("the gate has opened with %d reports left", count)
			}
			time.Sleep(maxReportStall - time.Second)
		}
		if gate.observe(outage, 100); !gate.isOpen(outage) {
			t.Error("reports that cannot be applied keep the gate closed")
		}

		next := time.Now()
		if gate.observe(next, 100); gate.isOpen(next) {
			t.Error("the gate is open for the next outage")
		}
		if gate.observe(next, 0); !gate.isOpen(next) {
			t.Error("the gate is closed without any report")
		}
	})
}

func TestFirstAttemptWaitsOnlyForReportsOfFailures(t *testing.T) {
	for _, failures := range []int{0, 1} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, true)
			f.waitingReports = message.ReportCounts{All: 1000, Failures: failures}
			first := f.newSMS("ann", phone)
			retry, inDoubt, fallback := first, first, first
			retry.Attempts = make([]message.Attempt, 1)
			inDoubt.MaybeSent = true
			fallback.IsFallback = true

			for name, r := range map[string]*message.Record{
				"first": &first, "retry": &retry, "in doubt": &inDoubt, "fallback": &fallback,
			} {
				_, err := f.BeforeAttempt(t.Context(), r)
				if waits := errors.Is(err, errReportsWaiting); waits != (r != &first || failures > 0) {
					t.Errorf("%s with %d failures: got the error %v", name, failures, err)
				}
			}
		})
	}
}
