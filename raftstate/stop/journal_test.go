package stop

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/wal/message"
)

const number = "+12025550123"

var epoch = time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC)

func second(n int) time.Time { return epoch.Add(time.Duration(n) * time.Second) }

// idAt returns the ID that a node has issued n seconds after the epoch.
func idAt(n int, node uint16) (id message.ID) {
	binary.BigEndian.PutUint64(id[:], uint64(second(n).UnixMilli())<<16|0x7000)
	binary.BigEndian.PutUint64(id[8:], 1<<63|uint64(node)<<46|8)
	return id
}

func sms(account string, id message.ID, edits ...func(*message.Record)) *message.Record {
	r := &message.Record{ID: id, Message: message.Message{Account: account, Channel: message.ChannelSMS, To: number}}
	for _, edit := range edits {
		edit(r)
	}
	return r
}

func withRef(ref string) func(*message.Record) { return func(r *message.Record) { r.ClientRef = ref } }

func cancel(account string, ids ...message.ID) Stop { return Stop{Account: account, IDs: ids} }

func cutoff(account, ref string, at int, lastIDs ...message.ID) Stop {
	return Stop{Account: account, At: second(at), Cutoff: &Cutoff{ClientRef: ref, LastIDs: lastIDs}}
}

func optOut(account string, at int, addresses ...string) Stop {
	s := Stop{Account: account, At: second(at)}
	for _, address := range addresses {
		s.Entries = append(s.Entries, ListChange{Account: account, Address: address,
			Reason: message.ReasonUnsubscribe, Scope: message.ScopeSMS, Provider: "p"})
	}
	return s
}

func removal(account string, at int) Stop {
	return Stop{Account: account, At: second(at), Entries: []ListChange{{Account: account, Address: number}}}
}

func removalFrom(scope message.SuppressionScope, account string, at int) Stop {
	s := removal(account, at)
	s.Entries[0].Scope, s.Entries[0].OnlyScope = scope, true
	return s
}

func open(owner, provider string, at int) Stop {
	return Stop{Account: owner, At: second(at), Open: &Sender{Provider: provider, PhoneNumber: number}}
}

func start(owner, provider string, at int) Stop {
	return Stop{
		Account: owner,
		At:      second(at),
		Start: &Start{
			Sender: Sender{Provider: provider, PhoneNumber: number},
			Key:    fmt.Sprint(provider, at),
			KeyTTL: time.Hour,
		},
	}
}

func erasing(s Stop) Stop { s.Erases = true; return s }
func late(s Stop) Stop    { s.IsLate = true; return s }

// driver applies commands to a journal, as the Raft state machine does.
type driver struct {
	*Journal
	commit          Commit
	nonce, finished uint64
	now             time.Time
}

func newDriver(stops ...Stop) *driver {
	d := &driver{Journal: NewJournal(), commit: Commit{MaxBytes: minJournalBytes}, now: epoch}
	for _, s := range stops {
		d.add(s)
	}
	return d
}

func (d *driver) apply(stops ...Stop) []uint64 {
	d.commit.Index++
	return d.Apply(Add{Stops: stops, Finished: d.finished, Now: d.now}, d.commit)
}

func (d *driver) add(s Stop) (position uint64) {
	d.nonce++
	s.Nonce = d.nonce
	return d.apply(s)[0]
}

func (d *driver) sleep(duration time.Duration) {
	d.now = d.now.Add(duration)
	d.commit.ClusterTimeMillis += uint64(duration.Milliseconds())
}

func (d *driver) all() []*Stop { return d.After(0, math.MaxInt) }

func encode(tb testing.TB, v any) string {
	tb.Helper()
	text, err := json.Marshal(v)
	if err != nil {
		tb.Fatal(err)
	}
	return string(text)
}

func decode[T any](tb testing.TB, text string, v *T) *T {
	tb.Helper()
	if err := json.Unmarshal([]byte(text), v); err != nil {
		tb.Fatal(err)
	}
	return v
}

func TestRepeatedCommandKeepsItsPositions(t *testing.T) {
	d := newDriver()
	a, b := open("", "p", 1), start("", "p", 2)
	a.Nonce, b.Nonce = 1, 2

	want := []uint64{1 << 10, 1<<10 | 1, 1 << 10}
	for range 2 {
		if got := d.apply(a, b, a); !slices.Equal(got, want) {
			t.Errorf("got positions %v, want %v", got, want)
		}
	}
	if got := d.After(want[0], 5); len(got) != 1 || got[0].Start == nil || d.Last() != want[1] {
		t.Errorf("got %s after the first stop, want only the START", encode(t, got))
	}
	if got := d.After(0, 1); len(got) != 1 || got[0].Open == nil {
		t.Errorf("got %s, want only the STOP", encode(t, got))
	}
}

func TestOversizedCommandIsInvalid(t *testing.T) {
	for i, stops := range [][]Stop{
		make([]Stop, MaxBatch+1), {{IDs: make([]message.ID, MaxEntries+1)}}, {{Copies: &Copies{}}},
	} {
		if (Add{Stops: stops}).Validate() == nil {
			t.Errorf("command %d is valid", i)
		}
	}
}

func TestLateAdditionOmitsWhatHasBeenLifted(t *testing.T) {
	for name, c := range map[string]struct {
		earlier  Stop
		isLifted bool
	}{
		"later START":             {start("", "p", 9), true},
		"later START at own":      {start("a", "p", 9), true},
		"later removal":           {removal("a", 9), true},
		"removal from this scope": {removalFrom(message.ScopeSMS, "a", 9), true},
		"earlier START":           {start("", "p", 1), false},
		"earlier removal":         {removal("a", 1), false},
		"other provider":          {start("", "q", 9), false},
		"other account's START":   {start("b", "p", 9), false},
		"other account's removal": {removal("b", 9), false},
		"other scope":             {removalFrom(message.ScopeAll, "a", 9), false},
	} {
		stops := newDriver(c.earlier, late(optOut("a", 5, number, "+12025550199")), late(open("a", "p", 5))).all()
		if len(stops) != 3 || (len(stops[1].Entries) == 1) != c.isLifted || (stops[2].Open == nil) != c.isLifted {
			t.Errorf("%s: got %s, want lifted: %t", name, encode(t, stops), c.isLifted)
		}
	}
}

func TestForgetRemovesOnlyThePersonsData(t *testing.T) {
	d := newDriver(optOut("a", 1, number, "kept@example.org"), removal("b", 2), open("", "p", 3), start("b", "p", 4),
		cutoff("a", "for "+number, 5), cutoff("a", "for "+number, 6), cutoff("a", "sale", 7), cutoff("a", "", 0))
	before := d.Clone()
	campaign := Campaign{"a", "for " + number}
	if !d.HasCutoff(campaign) || d.IndexToPurge() != 0 {
		t.Fatalf("got %s", encode(t, d.Journal))
	}

	d.add(Stop{Forget: &Forget{Address: number, Campaigns: []Campaign{campaign, {"a", ""}}, AddressHash: "keyed"}})
	got := encode(t, d.Journal)
	if strings.Contains(got, number) || d.HasCutoff(campaign) || d.IndexToPurge() != d.commit.Index {
		t.Errorf("got %s", got)
	}
	for _, kept := range []string{"kept@example.org", "sale", "keyed", `"cutoff":{}`} {
		if !strings.Contains(got, kept) {
			t.Errorf("%s is missing from %s", kept, got)
		}
	}
	if m := d.Match(sms("a", idAt(9, 1))); !reflect.DeepEqual(m, Match{}) {
		t.Errorf("got %+v, want no match", m)
	}
	if n := strings.Count(encode(t, before), number); n != 6 {
		t.Errorf("an earlier clone has the number %d times, want 6", n)
	}

	repeated := open("", "p", 3)
	repeated.Nonce = 3
	if d.apply(repeated); strings.Contains(encode(t, d.Journal), number) {
		t.Error("a repeated command has brought the number back")
	}
}

func TestAccountErasureRemovesTheCutoffsThatItCovers(t *testing.T) {
	d := newDriver(
		cutoff("a", "by ID", 1, idAt(1, 1), idAt(1, 2)), cutoff("a", "by clock", 2, idAt(2, 1)),
		cutoff("a", "fast clock", 99, idAt(3, 1), idAt(3, 2)),
		cutoff("a", "concurrent", 4, idAt(6, 1), idAt(6, 2)), cutoff("b", "other account", 1),
		erasing(cutoff("a", "", 5, idAt(5, 1), idAt(5, 2))))

	var refs []string
	for _, s := range d.all() {
		if s.Cutoff != nil {
			refs = append(refs, s.Cutoff.ClientRef)
		}
	}
	if want := []string{"concurrent", "other account", ""}; !slices.Equal(refs, want) {
		t.Errorf("got cutoffs %q, want %q", refs, want)
	}
}

func randomStop(rng *rand.Rand) Stop {
	account, at := []string{"a", "b"}[rng.IntN(2)], rng.IntN(30)
	owner, provider := []string{account, ""}[rng.IntN(2)], []string{"p", "q"}[rng.IntN(2)]
	large := cancel(account, slices.Repeat([]message.ID{idAt(at, 1)}, MaxEntries)...) // fills the journal
	stops := []Stop{
		large, large, cancel(owner, idAt(at, 1)), erasing(cancel(owner, idAt(at, 1))),
		cutoff(account, provider, at, idAt(rng.IntN(30), 1)), erasing(cutoff(account, "", at/8)),
		optOut(account, at, number), late(optOut(account, at, number)), removal(account, at),
		open(owner, provider, at), late(open(owner, provider, at)), start(owner, provider, at),
		{Forget: &Forget{Address: []string{number, "other", "another"}[at%3], Campaigns: []Campaign{{account, "p"}}}},
	}
	s := stops[rng.IntN(len(stops))]
	s.Nonce = rng.Uint64N(2000)
	return s
}

func TestJournalFromSnapshotBehavesLikeTheOriginal(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	d, loaded := newDriver(), NewJournal()
	refusals := 0
	for step := range 1500 {
		if step%50 == 0 {
			snapshot := encode(t, d.Clone())
			if got := encode(t, loaded); step > 0 && got != snapshot {
				t.Fatalf("step %d: the snapshots differ", step)
			}
			loaded = decode(t, snapshot, NewJournal())
		}
		if rng.IntN(60) == 0 {
			d.finished = d.Last()
		}
		d.sleep(time.Duration(rng.IntN(30)) * time.Minute)

		s := randomStop(rng)
		want := d.apply(s)
		got := loaded.Apply(Add{Stops: []Stop{s}, Finished: d.finished, Now: d.now}, d.commit)
		r := sms([]string{"a", "b"}[step%2], idAt(rng.IntN(30), 1), withRef("p"))
		if got[0] != want[0] || !reflect.DeepEqual(loaded.Match(r), d.Match(r)) {
			t.Fatalf("step %d: got %v and %+v, want %v and %+v", step, got, loaded.Match(r), want, d.Match(r))
		}
		if want[0] == 0 {
			refusals++
		}
	}
	if refusals == 0 || len(d.GapsAfter(0)) == 0 {
		t.Errorf("the traffic caused %d refusals and the gaps %v, want both", refusals, d.GapsAfter(0))
	}

	d.finished = d.Last()
	for d.sleep(retention); d.HasExpired(d.now, d.finished); {
		d.apply()
	}
	if !reflect.DeepEqual(d.indexes, newIndexes()) || d.shares.bytes != 0 || len(d.positionByNonce) != 0 {
		t.Errorf("the empty journal has %d bytes and the indexes %+v", d.shares.bytes, d.indexes)
	}
}

func TestForgetSparesAStopThatItsErasureHasNotSeen(t *testing.T) {
	j := NewJournal()
	add := func(index uint64, s Stop) uint64 {
		s.Nonce = index
		return j.Apply(Add{Stops: []Stop{s}}, Commit{Index: index})[0]
	}
	position := add(1, Stop{Open: &Sender{Provider: "p", PhoneNumber: number}})

	if add(2, Stop{Forget: &Forget{Address: number, FirstUnseen: position}}); !j.HasAddress(number) {
		t.Error("the unseen STOP is gone")
	}
	if add(3, Stop{Forget: &Forget{Address: number, FirstUnseen: position + 1}}); j.HasAddress(number) {
		t.Error("the STOP that was seen is still there")
	}
}
