//go:build system

package test

import (
	"context"
	"encoding/json"
	"strings"
	"time"
)

// benchResult is the JSON output of `forebay bench`.
type benchResult struct {
	Sent       uint64            `json:"sent"`
	OK         uint64            `json:"ok"`
	Codes      map[string]uint64 `json:"codes"`
	Errors     map[string]uint64 `json:"errors"`
	Reconnects uint64            `json:"reconnects"`
}

// runUnderLoad calls action while `forebay bench` sends 200 messages per second, and checks that
// every message was accepted.
func (m *machine) runUnderLoad(action func()) {
	m.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	acceptedBefore := m.acceptedTotal()
	bench := m.command(ctx,
		"exec forebay bench --accounts 20 --rate 200 --connections 50 --duration 10m --timeout 60s --output "+
			"json 2>/dev/null")
	var out strings.Builder
	bench.Stdout = &out
	must(m.t, "start forebay bench", bench.Start())
	eventually(m.t, time.Minute, "the node has accepted 200 messages of the load", func() bool {
		return m.acceptedTotal() > acceptedBefore+200
	})
	action()
	m.mustRun("pkill --signal INT --full '^forebay bench'")
	err := bench.Wait()
	var result benchResult
	if jsonErr := json.Unmarshal([]byte(out.String()), &result); jsonErr != nil {
		m.t.Fatalf("forebay bench: exit error %v, parse output: %v\n%s", err, jsonErr, out.String())
	}
	inFlight := result.Errors["stopped"] // requests that were in flight when the load was stopped
	delete(result.Errors, "stopped")
	if result.OK == 0 || result.OK+inFlight != result.Sent || len(result.Errors) != 0 {
		m.t.Errorf("forebay bench reported %+v, want every request accepted", result)
	}
}

// acceptedTotal returns the number of messages that the service has accepted since it started.
func (m *machine) acceptedTotal() uint64 {
	var status struct {
		Intake struct {
			Total uint64 `json:"accepted_total"`
		}
	}
	must(m.t, "parse status", json.Unmarshal([]byte(m.mustRun("forebay status --output json")), &status))
	return status.Intake.Total
}

// verifyNoneMissing waits until `forebay verify` reports that all accepted messages are stored.
func (m *machine) verifyNoneMissing() { m.t.Helper(); m.waitForVerification(false) }

// waitForVerification waits until `forebay verify` reports that no message is waiting to be stored.
// If wantMissing is false, the command must also report no missing messages. If wantMissing is
// true, the command must fail and report missing messages. That result is expected after a restore,
// which discards the messages accepted since the backup.
func (m *machine) waitForVerification(wantMissing bool) {
	m.t.Helper()
	eventually(m.t, time.Minute,
		"forebay verify reports no waiting messages, and missing messages only after a restore", func() bool {
			out, err := m.tryRun("forebay verify --output json 2>/dev/null")
			var report struct{ Accepted, Stored, Waiting, Missing uint64 }
			return (err != nil) == wantMissing && json.Unmarshal([]byte(out), &report) == nil && report.Accepted > 0 &&
				report.Waiting == 0 && (report.Missing > 0) == wantMissing &&
				report.Stored+report.Missing == report.Accepted
		})
}

// unitProperty returns the value of a systemd property of forebay.service.
func (m *machine) unitProperty(name string) string {
	return m.mustRun("systemctl show --value --property " + name + " forebay.service")
}

// waitForReady waits until the unit is active and the node responds to `forebay status`.
func (m *machine) waitForReady() {
	m.t.Helper()
	eventually(m.t, time.Minute, "the service is active", func() bool {
		out, err := m.tryRun("systemctl is-active forebay.service && forebay status --output json")
		return err == nil && strings.HasPrefix(out, "active")
	})
}

// waitForNewProcess waits until the service's main process is no longer oldPID and the new process
// is ready.
func (m *machine) waitForNewProcess(oldPID string) {
	m.t.Helper()
	eventually(m.t, time.Minute, "the service has a new main process", func() bool {
		pid := m.unitProperty("MainPID")
		return pid != oldPID && pid != "0"
	})
	m.waitForReady()
}
