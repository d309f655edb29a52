package acceptance

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/watch"
	"forebay/sink/sinktest"
)

// submit sends a message to a node; empty means it was not accepted.
func (o *operations) submit(n int, channel string, at any) (id string) {
	asked := time.Now()
	fields := map[string]any{"channel": channel, "body": "b"}
	switch channel {
	case "webhook":
		fields["to"], fields["send_at"] = fmt.Sprintf("http://%s:8000/", o.net.Address(4)), at
	case "event": // goes to the account's endpoint
		fields = map[string]any{"channel": "webhook", "type": "order.paid", "payload": map[string]int{"of": n}}
	case "whatsapp":
		fields["to"] = number(rand.IntN(10_000_000))
	}
	if a := o.target(n, o.key).Send("", fields, nil); a.Status == http.StatusAccepted {
		id = a.ID
		if at != nil {
			channel = "scheduled"
		}
		o.note(n, channel, asked, a)
	}
	return id
}

func (o *operations) note(n int, channel string, asked time.Time, a appliancetest.Answer) {
	if a.Status == http.StatusAccepted {
		o.mu.Lock()
		defer o.mu.Unlock()
		o.accepted = append(o.accepted, accepted{a.ID, channel, n, a.Alone, asked})
	}
}

// cancelSoon cancels a message on some node, a moment after it was accepted.
func (o *operations) cancelSoon(n int) {
	id := o.submit(n, "webhook", time.Now().Add(time.Hour).UTC().Format(time.RFC3339))
	<-time.After(rand.N(2 * time.Second))
	if id != "" && o.target(1+rand.IntN(3), o.key).Send("/"+id+"/cancel", nil, nil).Status == http.StatusOK {
		o.mu.Lock()
		defer o.mu.Unlock()
		o.canceled[id] = true
	}
}

// expected is what was accepted, but for what only a node had whose disk was lost.
func (o *operations) expected() []accepted {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(o.accepted), func(a accepted) bool { return a.alone && a.asked.Before(o.gone[a.node]) })
}

// absent are those that the database lacks.
func (o *operations) absent(all []accepted) (ids []string) {
	have := map[string]bool{}
	for _, row := range appliancetest.PostgresRows(o.T, o.pg.URL()) {
		have[row.ID] = true
	}
	for _, a := range all {
		if !have[a.id] {
			ids = append(ids, a.id)
		}
	}
	return ids
}

// has waits until the database has all of these.
func (o *operations) has(all []accepted) {
	o.Helper()
	var absent []string
	defer func() {
		if o.Failed() {
			o.Logf("the database lacks %d of %d: %v", len(absent), len(all), absent[:min(20, len(absent))])
		}
	}()
	appliancetest.Seldom(o, 3*time.Minute, "the database has all that was accepted", func() bool {
		absent = o.absent(all)
		return len(absent) == 0
	})
}

// whole waits until the database has all that was accepted until now, and no audit misses anything. With one copy it counts what
// is lost.
func (o *operations) whole() {
	o.Helper()
	all, began := o.expected(), time.Now()
	if o.copies == 1 {
		o.each(3*time.Minute, "has stored what it had", func(s watch.Status) bool { return s.Log.OldestAgeSeconds < time.Since(began).Seconds() })
		o.lost = len(o.absent(all))
		return
	}
	o.has(all)
	for n, p := range o.nodes[1:] {
		appliancetest.Seldom(o, 3*time.Minute, fmt.Sprintf("node %d misses nothing", n+1), func() bool {
			c := p.Admin()
			defer c.Close()
			audit, err := c.Audit(o.Context(), time.Time{})
			return err == nil && audit.Missing+audit.InLog == 0
		})
	}
}

// copied waits until each log is on two machines.
func (o *operations) copied() {
	o.Helper()
	o.each(time.Minute, "has a copy of its log elsewhere", func(s watch.Status) bool { return !s.Log.Alone })
}

// each waits until that is true of the status of each node.
func (o *operations) each(limit time.Duration, what string, is func(watch.Status) bool) {
	o.Helper()
	for n, p := range o.nodes[1:] {
		appliancetest.Eventually(o, limit, fmt.Sprintf("node %d %s", n+1, what), func() bool {
			c := p.Admin()
			defer c.Close()
			s, err := c.Status(o.Context())
			return err == nil && is(s)
		})
	}
}

// vanish ends a machine at once, and its disk with it.
func (o *operations) vanish(n int) {
	o.nodes[n].Kill()
	o.mu.Lock()
	o.gone[n] = time.Now()
	o.mu.Unlock()
	o.loseDisk(n)
}

// outage has the database down, and something happen meanwhile that a node does not survive. Chance decides who is back first.
func (o *operations) outage(n int, happens func()) {
	o.Helper()
	o.copied()
	o.pg.Stop(sinktest.Fast)
	o.wait(5 * time.Second)
	happens()
	back := []func(){o.pg.Start, o.nodes[n].Spawn}
	first := o.r.IntN(2)
	back[first]()
	o.wait(10 * time.Second)
	back[1-first]()
	o.whole()
}

// diskLosses cost a node its disk while that has what the database does not.
func (o *operations) diskLosses() []operation {
	holder := func(n int) int { return n%3 + 1 } // has the copies of a node, unless it was away lately
	return []operation{
		{"is lost with its disk", func(n int) { o.outage(n, func() { o.vanish(n) }) }},
		{"is lost after the one with its copies", func(n int) {
			o.outage(n, func() {
				o.vanish(holder(n))
				o.nodes[holder(n)].Spawn()
				o.healed(holder(n))
				o.copied()
				o.vanish(n)
			})
		}},
		{"is lost and replaced, and then the one with its copies", func(n int) {
			o.outage(holder(n), func() {
				o.vanish(n)
				o.nodes[n].Spawn()
				o.healed(n)
				o.copied()
				o.vanish(holder(n))
			})
			o.healed(holder(n))
		}},
		{"is lost, and two minutes later the one with its copies", func(n int) {
			o.outage(holder(n), func() {
				o.vanish(n)
				o.wait(2 * time.Minute)
				o.nodes[n].Spawn()
				o.healed(n) // the group needs two nodes
				o.vanish(holder(n))
			})
			o.healed(holder(n))
		}},
		{"is lost while the one with its copies hangs", func(n int) {
			o.outage(n, func() {
				o.nodes[holder(n)].Signal(syscall.SIGSTOP)
				o.wait(5 * time.Second)
				o.vanish(n)
				o.nodes[holder(n)].Signal(syscall.SIGCONT)
			})
		}},
		{"is lost while the one with its copies has a full disk", func(n int) { o.fullDisk(n, holder(n)) }},
		{"is lost when its clock was days ahead", func(n int) {
			days := time.Duration(1+o.r.IntN(5)) * 24 * time.Hour
			o.clocks[n].Set(days)
			o.wait(5 * time.Second)
			o.outage(n, func() {
				o.vanish(n)
				o.clocks[n].Set(-days)
			})
		}},
	}
}

// fullDisk has another node on a small disk for a while.
func (o *operations) fullDisk(n, other int) {
	p, disk := o.nodes[other], appliancetest.NewDisk(o, 4096)
	o.Cleanup(p.Kill) // before the disk goes
	replace := func() {
		o.stop(other)
		o.loseDisk(other)
	}
	replace()
	must(o.T, "make a directory", os.Mkdir(filepath.Join(disk.Path, "data"), 0o700))
	must(o.T, "put it in place", os.Symlink(filepath.Join(disk.Path, "data"), p.Dir))
	p.Spawn()
	o.healed(other)
	o.outage(n, func() {
		disk.Fill(0)
		o.wait(5 * time.Second)
		o.vanish(n)
		disk.Empty()
	})
	o.healed(n)
	replace()
	p.Spawn()
	o.healed(other)
}

// databaseLosses are what becomes of messages that two machines have, or of a database.
func (o *operations) databaseLosses() []operation {
	return []operation{
		{"comes back after others have stored what it had", func(n int) {
			o.copied()
			o.pg.Stop(sinktest.Fast)
			o.wait(5 * time.Second)
			o.nodes[n].Kill()
			o.pg.Start()
			o.has(o.expected())
			o.nodes[n].Spawn()
			o.whole()
		}},
		{"and the others take each other for lost", func(n int) {
			o.copied()
			o.net.Cut(n, 4) // the database
			o.net.Cut(4, n)
			<-time.After(5 * time.Second)
			had := slices.DeleteFunc(o.expected(), func(a accepted) bool { return a.alone })
			o.net.Isolate(n)
			o.has(had)
			o.net.Heal()
			o.whole()
		}},
		{"and the others get a database that lags behind", func(int) {
			standby := o.pg.Standby()
			o.pg.Outrun(standby)
			o.wait(5 * time.Second)
			o.failOver(standby)
			o.whole()
		}},
		{"and the others meet their old database again, which takes writes", o.oldPrimary},
		{"and the others have a database that crashes, with synchronous_commit off", func(int) {
			o.pg.ExecSQL("ALTER SYSTEM SET synchronous_commit = off")
			o.pg.ExecSQL("SELECT pg_reload_conf()")
			o.wait(5 * time.Second)
			o.pg.Kill()
			o.pg.Start()
			o.whole()
		}},
	}
}

// oldPrimary has a server come back that has failed over, as the first one in everybody's URL. Nothing may be written there.
func (o *operations) oldPrimary(n int) {
	standby := o.pg.Standby()
	o.pg.Outrun(standby)
	o.wait(5 * time.Second)
	o.failOver(standby)
	o.whole()
	standby.Start() // with what the old primary had
	had := len(appliancetest.PostgresRows(o.T, standby.URL()))
	back := o.net.Listen(4, oldPort)
	new(appliancetest.Wire).Carry(o.T, back, filepath.Join(standby.Dir(), ".s.PGSQL.5432"))
	o.inTurn(n, func(n int) { o.stop(n); o.nodes[n].Spawn() })
	o.whole()
	if has := len(appliancetest.PostgresRows(o.T, standby.URL())); has != had {
		o.Errorf("the old primary had %d messages when it came back, and has %d", had, has)
	}
	back.Close()
	standby.Stop(sinktest.Fast)
}

// failOver notes of which messages the standby does not know that they were sent, or canceled. What it does not have at all, it
// gets from the log as of unknown outcome.
func (o *operations) failOver(standby *sinktest.Postgres) {
	status := map[string]string{}
	for _, r := range appliancetest.PostgresRows(o.T, standby.URL()) {
		status[r.ID] = r.Status
	}
	o.pg.FailOver(standby)
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, a := range o.accepted {
		if was := status[a.id]; was == "accepted" || was == "queued" || a.channel == "scheduled" && was != "canceled" {
			o.unsure[a.id] = true
		}
	}
}

// TestOperationsWithOneCopy is the control of TestOperations: each loss of a disk costs messages.
func TestOperationsWithOneCopy(t *testing.T) {
	t.Parallel()
	if environmentInt(t, "FOREBAY_OPERATIONS_SECONDS", 0) == 0 {
		t.Skip("make crash runs this; TestMachineLostWithItsLog has a control of its own")
	}
	o := startOperations(t, seedOf(t), 1)
	o.load(o.threeMachines.key("hot", "tight"))
	o.healed(1)
	for _, op := range o.diskLosses() {
		n := 1 + o.r.IntN(3)
		t.Logf("%s node %d %s", time.Now().Format(time.TimeOnly), n, op.name)
		op.do(n)
		o.healed(n)
		t.Logf("%d messages are lost", o.lost)
		if o.lost == 0 {
			t.Error("nothing is lost with one copy: that nothing is with two proves nothing")
		}
		o.mu.Lock()
		o.accepted = nil
		o.mu.Unlock()
	}
}
