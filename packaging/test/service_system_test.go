//go:build system

package test

import (
	"context"
	"encoding/json"
	"strings"
	"time"
)

// load is what forebay bench reports.
type load struct {
	Sent       uint64            `json:"sent"`
	OK         uint64            `json:"ok"`
	Codes      map[string]uint64 `json:"codes"`
	Errors     map[string]uint64 `json:"errors"`
	Reconnects uint64            `json:"reconnects"`
}

// underLoad sends 200 messages a second while during runs, and checks that every one
// of them was accepted.
func (m *machine) underLoad(during func()) {
	m.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	before := m.accepted()
	bench := m.command(ctx, "exec forebay bench --accounts 20 --rate 200 --connections 50 --duration 10m --timeout 60s --output json 2>/dev/null")
	var out strings.Builder
	bench.Stdout = &out
	must(m.t, "start the load", bench.Start())
	eventually(m.t, time.Minute, "the load is taken", func() bool { return m.accepted() > before+200 })
	during()
	m.run("pkill --signal INT --full '^forebay bench'")
	err := bench.Wait()
	var l load
	if jsonErr := json.Unmarshal([]byte(out.String()), &l); jsonErr != nil {
		m.t.Fatalf("the load: %v: %v\n%s", err, jsonErr, out.String())
	}
	unanswered := l.Errors["stopped"] // by the end of the load
	delete(l.Errors, "stopped")
	if l.OK == 0 || l.OK+unanswered != l.Sent || len(l.Errors) != 0 {
		m.t.Errorf("under load: %+v: want every request accepted", l)
	}
}

// accepted is how many messages the service has taken since its start.
func (m *machine) accepted() uint64 {
	var s struct {
		Intake struct {
			Total uint64 `json:"accepted_total"`
		}
	}
	must(m.t, "read the status", json.Unmarshal([]byte(m.run("forebay status --output json")), &s))
	return s.Intake.Total
}

// audit checks that nothing that was accepted is missing.
func (m *machine) audit() { m.t.Helper(); m.auditAfter(false) }

// auditAfter is audit, also after a restore, which has given up what came after the backup.
func (m *machine) auditAfter(restored bool) {
	m.t.Helper()
	eventually(m.t, time.Minute, "the audit finds nothing waiting, and missing only what was given up", func() bool {
		out, err := m.try("forebay verify --output json 2>/dev/null")
		var a struct{ Accepted, Stored, Waiting, Missing uint64 }
		return (err != nil) == restored && json.Unmarshal([]byte(out), &a) == nil && a.Accepted > 0 && a.Waiting == 0 && (a.Missing > 0) == restored && a.Stored+a.Missing == a.Accepted
	})
}

func (m *machine) property(name string) string {
	return m.run("systemctl show --value --property " + name + " forebay.service")
}

func (m *machine) awaitReady() {
	m.t.Helper()
	eventually(m.t, time.Minute, "the service is active", func() bool {
		out, err := m.try("systemctl is-active forebay.service && forebay status --output json")
		return err == nil && strings.HasPrefix(out, "active")
	})
}

// awaitOther waits until another process than this one serves.
func (m *machine) awaitOther(before string) {
	m.t.Helper()
	eventually(m.t, time.Minute, "another process serves", func() bool {
		pid := m.property("MainPID")
		return pid != before && pid != "0"
	})
	m.awaitReady()
}
