package acceptance

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/group"
	"forebay/sink/sinktest"
)

// operations are three machines under load, to which happens what operators and machines do.
type operations struct {
	*threeMachines
	r      *rand.Rand
	pg     *sinktest.Postgres
	host   *moody // takes the webhooks
	key    string // of the account that sends them
	clocks [4]*appliancetest.Clock
	book   *accountBook
	writes sync.Mutex // held while an account is changed
	alone  [4]*loneliness
	hot    *appliancetest.Takings
	kept   []accepted // by strangers, which keep it
	copies int        // buffer.copies
	lost   int        // messages that were lost with a disk, as there was one copy

	twice, unknown int // messages: see wrong

	mu       sync.Mutex // guards what follows
	accepted []accepted
	canceled map[string]bool // answered 200
	unsure   map[string]bool // sent or canceled, and then a database took over that does not know it
	gone     [4]time.Time    // when a node last lost its disk while messages were on it
}

// accepted is a message that was answered 202.
type accepted struct {
	id, channel string // scheduled: a webhook that is due long after the test
	node        int
	alone       bool // only that node has it, as it said
	asked       time.Time
}

// operation is over when do returns, but for the node's getting ready.
type operation struct {
	name string
	do   func(n int)
}

func (o *operations) all() []operation {
	return []operation{
		{"restarts", func(n int) { o.stop(n); o.nodes[n].Spawn() }},
		{"is killed", func(n int) { o.nodes[n].Kill(); o.wait(2 * time.Second); o.nodes[n].Spawn() }},
		{"is replaced by one with an empty disk", func(n int) { o.stop(n); o.loseDisk(n); o.nodes[n].Spawn() }},
		{"is restored from its backup", o.backUpAndRestore},
		{"and the others are restored in turn", func(n int) { o.inTurn(n, o.backUpAndRestore) }},
		{"and the others are restored at once", o.restoreAll},
		{"has its log salvaged", o.salvage},
		{"has a stranger on its database", o.stranger},
		{"and the others get certificates of another authority", o.revoke},
		{"is cut off", func(n int) { o.net.Isolate(n); o.wait(14 * time.Second); o.net.Heal() }},
		{"is cut off from the database", func(n int) { o.net.Cut(4, n); o.wait(14 * time.Second); o.net.Heal() }},
		{"stands still", func(n int) {
			o.nodes[n].Signal(syscall.SIGSTOP)
			o.wait(14 * time.Second)
			o.nodes[n].Signal(syscall.SIGCONT)
		}},
		{"has its clock set", func(n int) { // within what certificates allow for
			was := time.Until(o.clocks[n].Now()).Round(time.Second)
			o.clocks[n].Set(time.Duration(o.r.IntN(3600)-1800)*time.Second - was)
		}},
		{"is removed and added again", o.removeAndAdd},
		{"and the others are brought up to date in turn", func(n int) {
			o.inTurn(n, func(n int) { o.stop(n); o.nodes[n].Spawn() })
		}},
	}
}

func (o *operations) inTurn(n int, do func(n int)) {
	for range 3 {
		do(n)
		o.healed(n)
		n = n%3 + 1
	}
}

func (o *operations) wait(most time.Duration) { <-time.After(time.Duration(o.r.Int64N(int64(most)))) }

// stop ends a node as operators do: its log is empty then.
func (o *operations) stop(n int) {
	o.Helper()
	if o.r.IntN(2) == 0 {
		o.does(n, "drain", "--wait")
	} else {
		o.nodes[n].Signal(syscall.SIGTERM)
	}
	if err := o.nodes[n].Wait(); err != nil {
		o.Fatalf("node %d ended with %v\n%s", n, err, o.nodes[n].Log())
	}
}

func (o *operations) removeAndAdd(n int) {
	c := o.nodes[n%3+1].Admin()
	defer c.Close()
	again := func(what string, change func(context.Context) error) {
		appliancetest.Eventually(o, time.Minute, fmt.Sprintf("node %d is %s", n, what), func() bool {
			ctx, cancel := context.WithTimeout(o.Context(), 15*time.Second)
			defer cancel()
			return change(ctx) == nil
		})
	}
	isMember := func(ctx context.Context) bool {
		s, err := c.Cluster(ctx)
		for _, m := range s.Members {
			if int(m.Node) == n {
				return true
			}
		}
		return err != nil
	}
	again("removed", func(ctx context.Context) error {
		_, err := c.RemoveMember(ctx, fmt.Sprint(n))
		if err != nil && !isMember(ctx) { // the answer to an earlier try was lost
			return nil
		}
		return err
	})
	o.wait(3 * time.Second)
	again("added", func(ctx context.Context) error {
		_, err := c.AddMember(ctx, group.Member{Node: uint16(n), Address: o.net.Address(n) + ":7000"})
		return err
	})
}

// healed waits until a node serves again, has a vote, and the others hear it: until then
// no other may be away.
func (o *operations) healed(n int) {
	o.Helper()
	defer func() {
		if o.Failed() {
			for n := 1; n <= 3; n++ {
				o.Logf("node %d says %+v\n%s", n, o.status(n), o.nodes[n].Log())
			}
		}
	}()
	o.nodes[n].AwaitReady(2 * time.Minute)
	appliancetest.Eventually(o, 2*time.Minute, fmt.Sprintf("all three have a vote and a leader after node %d was away", n), func() bool {
		for n := 1; n <= 3; n++ {
			s, voters := o.status(n), 0
			for _, m := range s.Members {
				if (m.Role == "voter" || m.Role == "leader") && m.Reachable {
					voters++
				}
			}
			if s.Leader == 0 || voters != 3 {
				return false
			}
		}
		return true
	})
}

const oldPort = 5433 // of a database that was replaced: see oldPrimary

const operationsPlan = 240 // of the account at its limit, in failoverWindow

// startOperations has the database on a fourth machine, beside those who take messages.
func startOperations(t *testing.T, seed uint64, copies int) *operations {
	pg, token := sinktest.StartPostgres(t), filepath.Join(t.TempDir(), "token")
	must(t, "write the token", os.WriteFile(token, []byte("token"), 0o600))
	o := &operations{pg: pg, r: rand.New(rand.NewPCG(seed, 0)), hot: appliancetest.NewTakings(), copies: copies, canceled: map[string]bool{}, unsure: map[string]bool{}}
	at := appliancetest.AddressOf(4)
	o.threeMachines = newThreeMachines(t,
		"FOREBAY_DATABASE_URL="+strings.Replace(pg.TCPURL(""), "127.0.0.1", fmt.Sprintf("%s:%d,%s", at, oldPort, at), 1),
		fmt.Sprint("FOREBAY_BUFFER_COPIES=", copies), "FOREBAY_RATE_LIMITING_WINDOW="+failoverWindow.String(),
		fmt.Sprintf("FOREBAY_RATE_LIMITING_TIERS={test: {requests_per_minute: 100000000, burst: 1000000, concurrent: 100000}, "+
			"tight: {requests_per_minute: %d, burst: 60, concurrent: 50}}", operationsPlan),
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[10.77.0.0/24]", "FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true", "FOREBAY_DELIVERY_MAX_DELAY=5s",
		"FOREBAY_CIRCUIT_BREAKER_RECOVERY_TIME=2s",
		"FOREBAY_CHANNELS_WHATSAPP_ENABLED=true", fmt.Sprintf("FOREBAY_CHANNELS_WHATSAPP_BASE_URL=http://%s:8000", appliancetest.AddressOf(4)),
		"FOREBAY_CHANNELS_WHATSAPP_PHONE_NUMBER_ID="+sinktest.WhatsAppNumber, "FOREBAY_CHANNELS_WHATSAPP_ACCESS_TOKEN_FILE="+token,
		"FOREBAY_CHANNELS_WHATSAPP_UNKNOWN_OUTCOME=fail")
	o.host = newMoodyAt(t, o.net.Listen(4, 8000))
	new(appliancetest.Wire).Carry(t, o.net.Listen(4, 5432), filepath.Join(pg.Dir(), ".s.PGSQL.5432"))
	for n := 1; n <= 3; n++ {
		o.clocks[n] = o.nodes[n].OwnClock()
		o.alone[n] = &loneliness{}
	}
	o.start()
	o.key = o.threeMachines.key("acme", "test")
	must(t, "add an endpoint", o.target(1, o.key).AddEndpoint(fmt.Sprintf("http://%s:8000/events", at)))
	o.book = newAccountBook(o.r.Uint64())
	return o
}

// load has clients use all nodes until the returned function is called.
func (o *operations) load(hot string) (end func()) {
	ctx, stop := context.WithCancel(o.Context())
	var clients sync.WaitGroup
	every := func(pause time.Duration, f func()) {
		clients.Go(func() {
			for ctx.Err() == nil {
				f()
				select {
				case <-time.After(pause):
				case <-ctx.Done():
				}
			}
		})
	}
	for n := 1; n <= 3; n++ {
		every(20*time.Millisecond, func() { o.note(n, "store", time.Now(), o.hot.Submit(o.target(n, hot), n)) })
		every(100*time.Millisecond, func() { o.submit(n, "webhook", nil) })
		every(200*time.Millisecond, func() { o.submit(n, "event", nil) })
		every(200*time.Millisecond, func() { o.submit(n, "whatsapp", nil) })
		every(200*time.Millisecond, func() { o.cancelSoon(n) })
		every(200*time.Millisecond, func() { o.alone[n].look(ctx, o.nodes[n]) })
	}
	every(100*time.Millisecond, func() {
		o.writes.Lock()
		defer o.writes.Unlock()
		c := o.nodes[1+o.book.r.IntN(3)].Admin()
		defer c.Close()
		o.book.change(ctx, c)
	})
	end = func() { stop(); clients.Wait() }
	o.Cleanup(end)
	return end
}

// TestOperations has random things happen to three nodes under load. Then every account and
// key is as the last acknowledged command left it, everything that was answered 202 is in the
// database and has arrived, once where that was asked for, the audits say the same, no limit was exceeded, and
// all nodes are equal. It needs root. FOREBAY_OPERATIONS_SECONDS says for how long; in more than a minute, disks,
// databases and the network are lost, too. FOREBAY_OPERATIONS is a regular expression for the names of what happens.
func TestOperations(t *testing.T) {
	t.Parallel()
	o := startOperations(t, seedOf(t), 2)
	end := o.load(o.threeMachines.key("hot", "tight"))
	appliancetest.Eventually(t, time.Minute, "messages and accounts are taken", func() bool {
		o.writes.Lock()
		defer o.writes.Unlock()
		o.mu.Lock()
		defer o.mu.Unlock()
		return o.book.acked > 0 && len(o.accepted) > 20
	})
	o.healed(1)
	all, done := o.all(), map[string]int{}
	seconds := environmentInt(t, "FOREBAY_OPERATIONS_SECONDS", 12)
	if seconds > 60 { // each of these takes half a minute or more
		all = append(all, append(o.diskLosses(), o.databaseLosses()...)...)
	}
	if only := os.Getenv("FOREBAY_OPERATIONS"); only != "" {
		all = slices.DeleteFunc(all, func(op operation) bool { return !regexp.MustCompile(only).MatchString(op.name) })
	}
	until := time.Now().Add(time.Duration(seconds) * time.Second)
	for order := o.r.Perm(len(all)); time.Now().Before(until); order = order[1:] {
		op, n := all[order[0]], 1+o.r.IntN(3)
		t.Logf("%s node %d %s", time.Now().Format(time.TimeOnly), n, op.name)
		op.do(n)
		o.healed(n)
		done[op.name]++
		if len(order) == 1 {
			order = append(order, o.r.Perm(len(all))...)
		}
	}
	end()
	t.Logf("%v; %d messages, %d changes of accounts; %s", done, len(o.accepted), o.book.acked, o.hot.Summary())
	o.sameState(`"account":"hot"`) // a follower learns of the last change a moment later
	if err := o.check(); err != nil {
		t.Fatal(err)
	}
	t.Logf("%d were canceled; %d webhooks came again; the outcome of %d others is unknown, and a database may have lost that of %d", len(o.canceled), o.twice, o.unknown, len(o.unsure))
	o.sameState(`"account":"hot"`)
	o.control()
}
