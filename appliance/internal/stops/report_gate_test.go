package stops

import (
	"testing"
	"testing/synctest"
	"time"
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
