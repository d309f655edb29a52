package acceptance

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/group"
	"forebay/appliance/recovery"
	"forebay/appliance/tracking"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
	"forebay/wal/safety"
)

// accountBook makes changes to accounts and keys, and knows what must have become of them.
type accountBook struct {
	r        *rand.Rand
	accounts []*bookedAccount
	acked    int
}

// bookedAccount is an account as the last acknowledged command left it. After a command of
// which nobody knows whether it was carried out, nothing more is done to it.
type bookedAccount struct {
	id      string
	exists  bool
	tier    string
	keys    map[string]*bookedKey // by id
	unknown bool                  // what became of the last command; only the keys' are told apart
}

type bookedKey struct {
	secret  string
	revoked bool
}

func newAccountBook(seed uint64) *accountBook { return &accountBook{r: rand.New(rand.NewPCG(seed, 1))} }

// change has a node carry out one command.
func (b *accountBook) change(ctx context.Context, c appliancetest.Admin) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	a := &bookedAccount{id: fmt.Sprintf("booked-%d", len(b.accounts)), tier: "test", keys: map[string]*bookedKey{}}
	if len(b.accounts) > 0 && b.r.IntN(5) > 0 {
		a = b.accounts[b.r.IntN(len(b.accounts))]
		if a.unknown || !a.exists {
			return
		}
	} else {
		b.accounts = append(b.accounts, a)
	}
	if err := b.command(ctx, c, a); err != nil {
		a.unknown = true
		return
	}
	b.acked++
}

func (b *accountBook) command(ctx context.Context, c appliancetest.Admin, a *bookedAccount) error {
	switch what := b.r.IntN(10); {
	case !a.exists:
		_, err := c.CreateAccount(ctx, group.CreateAccount{ID: a.id, Tier: a.tier})
		a.exists = err == nil
		return err
	case what == 0:
		err := c.DeleteAccount(ctx, a.id, tracking.WaitingSend)
		a.exists = err != nil
		return err
	case what < 4:
		tier := map[string]string{"test": "tight", "tight": "test"}[a.tier]
		_, err := c.PatchAccount(ctx, a.id, account.Changes{Tier: &tier})
		if err == nil {
			a.tier = tier
		}
		return err
	case what < 7:
		for id, k := range a.keys {
			if !k.revoked {
				_, err := c.RevokeKey(ctx, id)
				k.revoked = err == nil
				return err
			}
		}
	}
	k, err := c.CreateKey(ctx, a.id, group.CreateKey{})
	if err == nil {
		a.keys[k.ID] = &bookedKey{secret: k.Secret}
	}
	return err
}

// compare says what a node has that is not so.
func (b *accountBook) compare(ctx context.Context, c appliancetest.Admin) error {
	list, err := c.Accounts(ctx)
	if err != nil {
		return err
	}
	have := map[string]account.Account{}
	for _, a := range list {
		have[a.ID] = a
	}
	for _, want := range b.accounts {
		got, exists := have[want.id]
		if want.unknown {
			continue
		}
		if exists != want.exists || exists && got.Tier != want.tier {
			return fmt.Errorf("account %s: there %v, on plan %q; the last acknowledged command left it there %v, on %q", want.id, exists, got.Tier, want.exists, want.tier)
		}
		if !exists {
			continue
		}
		keys, err := c.Keys(ctx, want.id)
		if err != nil {
			return err
		}
		if len(keys) != len(want.keys) {
			return fmt.Errorf("account %s has %d keys, want %d", want.id, len(keys), len(want.keys))
		}
		for _, k := range keys {
			if booked := want.keys[k.ID]; booked == nil || booked.revoked == k.RevokedAt.IsZero() {
				return fmt.Errorf("key %s of account %s: %+v, want %+v", k.ID, want.id, k, booked)
			}
		}
	}
	return nil
}

// loneliness is when a node may have held accounts to their plans alone.
type loneliness struct {
	mu    sync.Mutex // guards all below
	last  time.Time  // when it surely did not
	alone bool       // since last it was, or may have been
	spans [][2]time.Time
}

// silence is how long a node must be without a leader, less what a look may be late.
const silence = 9 * time.Second

func (l *loneliness) look(ctx context.Context, p *appliancetest.Process) {
	c := p.Admin()
	defer c.Close()
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	asked := time.Now()
	s, err := c.Status(ctx)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.last.IsZero() {
		l.last = asked
	}
	if err != nil || s.Limiter == nil || s.Limiter.Mode != limiter.ModeDistributed {
		l.alone = l.alone || err == nil
		return
	}
	if l.alone || asked.Sub(l.last) > silence {
		l.spans = append(l.spans, [2]time.Time{l.last, time.Now()})
	}
	l.last, l.alone = asked, false
}

// during reports whether a message was accepted then.
func (l *loneliness) during(k appliancetest.Taking) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.ContainsFunc(l.spans, func(s [2]time.Time) bool { return k.Answered.After(s[0]) && k.Asked.Before(s[1]) }) ||
		l.alone && k.Answered.After(l.last)
}

// check holds all that is left against all that was promised.
func (o *operations) check() error {
	return errors.Join(o.checkAccounts(), o.checkLimit(operationsPlan), o.checkMessages(), o.checkStore(0))
}

func (o *operations) checkAccounts() error {
	ctx, cancel := context.WithTimeout(o.Context(), time.Minute)
	defer cancel()
	for n := 1; n <= 3; n++ {
		c := o.nodes[n].Admin()
		err := o.book.compare(ctx, c)
		c.Close()
		if err != nil {
			return fmt.Errorf("node %d: %w", n, err)
		}
		for _, a := range o.book.accounts {
			for id, k := range a.keys {
				if a.unknown || !a.exists && k.revoked {
					continue
				}
				status := appliancetest.NewTakings().Submit(o.target(n, k.secret), n).Status
				if works := status != http.StatusUnauthorized; works != (a.exists && !k.revoked) {
					return fmt.Errorf("node %d: key %s of account %s is answered %d; there %v, revoked %v", n, id, a.id, status, a.exists, k.revoked)
				}
			}
		}
	}
	return nil
}

// checkLimit wants the plan to have been kept by all nodes that had a quorum, and that the
// others added their part of it at most.
func (o *operations) checkLimit(plan int) error {
	lonely := 0
	for _, l := range o.alone[1:] {
		if len(l.spans) > 0 || l.alone { // it may still be alone at the end
			lonely++
		}
	}
	together := o.hot.Only(func(k appliancetest.Taking) bool { return !o.alone[k.Node].during(k) })
	if err := together.Check(failoverWindow, plan, 60); err != nil {
		return fmt.Errorf("by nodes with a quorum: %w", err)
	}
	if err := o.hot.Check(failoverWindow, plan+lonely*plan/3, 60+lonely*20); err != nil {
		return fmt.Errorf("by all nodes, of which %d had been alone: %w", lonely, err)
	}
	return nil
}

// checkMessages waits until each message that was answered 202 has come to its end, as it should have.
func (o *operations) checkMessages() error {
	wrong := o.wrong()
	for limit := time.Now().Add(3 * time.Minute); len(wrong) > 0 && time.Now().Before(limit); wrong = o.wrong() {
		<-time.After(500 * time.Millisecond)
	}
	if len(wrong) == 0 {
		return nil
	}
	return fmt.Errorf("%d of %d messages are not as they should be:\n%s", len(wrong), len(o.accepted), strings.Join(wrong[:min(10, len(wrong))], "\n"))
}

// wrong are webhooks and events that have not arrived, and messages over WhatsApp that have not arrived once: these are not sent again after
// an unknown outcome. What was canceled must say so, and a number must stand for one message.
func (o *operations) wrong() (list []string) {
	rows, numbers := map[string]string{}, map[string]string{}
	for _, r := range appliancetest.PostgresRows(o.T, o.pg.URL()) {
		id, err := message.ParseID(r.ID)
		must(o.T, "read an id", err)
		number := fmt.Sprintf("number %d of node %d", r.Seq, id.Node())
		if of := numbers[number]; of != "" && r.Seq > 0 {
			list = append(list, number+" stands for "+of+" and "+r.ID)
		}
		numbers[number], rows[r.ID] = r.ID, r.Status
	}
	all := o.expected()
	o.host.mu.Lock()
	defer o.host.mu.Unlock()
	o.twice, o.unknown = 0, 0
	for _, a := range all {
		times, status, right := o.host.taken[a.id], rows[a.id], true
		switch {
		case a.channel == "webhook", a.channel == "event":
			right = times > 0
			o.twice += max(times-1, 0)
		case a.channel == "whatsapp" && times == 0 && (status == "failed" || status == "sending"):
			o.unknown++
		case a.channel == "whatsapp":
			right = times == 1 || times > 1 && o.unsure[a.id]
		case o.canceled[a.id]:
			right = status == "canceled" || o.unsure[a.id]
		}
		if !right {
			list = append(list, fmt.Sprintf("%s %s is %q, was canceled: %v, and has arrived %d times", a.channel, a.id, status, o.canceled[a.id], times))
		}
	}
	return list
}

// checkStore wants the database to lack so many of the messages that were answered 202, and the
// audits to say the same.
func (o *operations) checkStore(lost int) error {
	var missing uint64
	var audits []recovery.Audit
	for _, p := range o.nodes[1:] {
		c := p.Admin()
		defer c.Close()
		appliancetest.AwaitDrained(o.T, c)
		audit, err := c.Audit(o.Context(), time.Time{})
		if err != nil {
			return err
		}
		missing += audit.Missing + audit.InLog
		audits = append(audits, audit)
	}
	absent := o.absent(o.expected())
	if len(absent) != lost || missing != uint64(lost) {
		return fmt.Errorf("the database lacks %d messages that were accepted, %v; by the audits %d: %+v", len(absent), absent[:min(5, len(absent))], missing, audits)
	}
	if len(o.kept) > 0 && len(o.absent(o.kept)) < len(o.kept) {
		return fmt.Errorf("the database has some of %v, which strangers accepted", o.kept)
	}
	return nil
}

// control shows that each check can fail.
func (o *operations) control() {
	o.Helper()
	gone := make([]string, 3)
	for i, p := range o.nodes[1:] {
		appliancetest.Eventually(o, time.Minute, "a message is accepted", func() bool {
			gone[i] = o.submit(i+1, "store", nil)
			return gone[i] != ""
		})
		c := p.Admin()
		defer c.Close()
		appliancetest.AwaitDrained(o.T, c)
	}
	for n, p := range o.nodes[1:] { // from here on, an audit that happens to be due has something to catch
		if lines := p.Nets.Catches(safety.Audit); len(lines) > 0 {
			o.Errorf("node %d has missed messages before any was deleted: %q", n+1, lines)
		}
		p.Nets.Expect(safety.Audit)
	}
	o.pg.ExecSQL("DELETE FROM messages WHERE id = ANY($1::uuid[])", gone)
	if err := o.checkStore(len(gone)); err != nil {
		o.Errorf("control: of each node one message was deleted: %v", err)
	}
	o.accepted = append(o.accepted, accepted{id: gone[0], channel: "webhook"}, accepted{id: gone[0], channel: "whatsapp"})
	o.canceled[gone[1]] = true
	o.pg.ExecSQL("UPDATE messages SET seq = (SELECT min(seq) FROM messages WHERE node = 1 AND seq > 0) WHERE node = 1 AND seq = (SELECT max(seq) FROM messages WHERE node = 1)")
	o.book.accounts = append(o.book.accounts, &bookedAccount{id: "never-made", exists: true, tier: "test"})
	plan := operationsPlan / 2
	for plan > 0 && o.checkLimit(plan) == nil { // a busy machine may not have got as far as the plan
		plan /= 2
	}
	if o.checkAccounts() == nil || len(o.wrong()) != 4 || plan == 0 {
		o.Error("control: an account or a message that is gone, or a plan that was exceeded, is not found")
	}
}
