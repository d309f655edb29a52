package stop

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"forebay/wal/message"
)

func withKey(key string) func(*message.Record) {
	return func(r *message.Record) { r.IdempotencyKey = key }
}

func cancelWithCopies(owner string, r *message.Record) Stop {
	s := cancel(owner, r.ID)
	s.Copies = &Copies{KeyHash: HashKey(&r.Message), Window: 10 * time.Second}
	return s
}

func TestCancellationCoversOnlyItsMessages(t *testing.T) {
	id, other := idAt(20, 1), idAt(21, 2)
	isFallback := func(r *message.Record) { r.IsFallback = true }
	isDelivery := func(r *message.Record) { r.EventID, r.EventClientRef = id, "sale" }
	isCallback := func(r *message.Record) { r.IsCallback = true }
	isTest := func(r *message.Record) { r.Test = true }
	isTestEvent := func(r *message.Record) { r.IsTestEvent = true }
	otherPayload := func(r *message.Record) { r.Fingerprint[0]++ }
	copies := cancelWithCopies("a", sms("a", id, withKey("k")))
	sale, all, testOnly := cutoff("a", "sale", 25, id), cutoff("a", "", 25, id), cutoff("a", "", 25, id)
	testOnly.Cutoff.Mode = message.TestOnly

	for name, c := range map[string]struct {
		stop                Stop
		covered, notCovered *message.Record
	}{
		"ID":       {cancel("a", id), sms("a", id), sms("a", other)},
		"account":  {cancel("a", id), sms("a", id), sms("b", id)},
		"operator": {cancel("", id), sms("b", id), sms("b", other)},
		"fallback": {cancel("a", id), sms("a", id.FallbackID(), isFallback), sms("a", id.FallbackID())},
		"delivery": {cancel("a", id), sms("a", other, isDelivery), sms("b", other, isDelivery)},

		"later copy":     {copies, sms("a", idAt(29, 2), withKey("k")), sms("a", idAt(30, 2), withKey("k"))},
		"earlier copy":   {copies, sms("a", idAt(11, 2), withKey("k")), sms("a", idAt(10, 2), withKey("k"))},
		"copy's key":     {copies, sms("a", other, withKey("k")), sms("a", other, withKey("l"))},
		"copy's payload": {copies, sms("a", other, withKey("k")), sms("a", other, withKey("k"), otherPayload)},
		"operator's copy": {cancelWithCopies("", sms("a", id, withKey("k"))),
			sms("a", other, withKey("k")), sms("b", other, withKey("k"))},

		"reference":         {sale, sms("a", id, withRef("sale")), sms("a", id, withRef("login"))},
		"event's reference": {sale, sms("a", other, isDelivery), sms("b", other, isDelivery)},
		"last ID":           {all, sms("a", id.FallbackID()), sms("a", idAt(21, 1))},
		"clock":             {all, sms("a", idAt(24, 2)), sms("a", idAt(25, 2))},
		"mode":              {testOnly, sms("a", id, isTest), sms("a", id)},
		"callback":          {all, sms("a", id, isTestEvent), sms("a", id, isCallback)},
		"erased callback":   {erasing(all), sms("a", id, isCallback, withRef("x")), sms("b", id, isCallback)},
	} {
		d := newDriver(c.stop)
		if d.Match(c.covered).Cancellation == nil {
			t.Errorf("%s: the first message is not covered", name)
		}
		if d.Match(c.notCovered).Cancellation != nil {
			t.Errorf("%s: the second message is covered", name)
		}
	}
}

func TestOnlyErasureCoversLaterCallbacksOfItsMessage(t *testing.T) {
	erased, canceled := idAt(1, 1), idAt(2, 1)
	d := newDriver(erasing(cancel("", erased)), cancel("a", canceled))
	asCallback := func(r *message.Record) { r.IsCallback = true }

	for name, c := range map[string]struct {
		record    *message.Record
		isCovered bool
	}{
		"callback of the erased message":   {sms("a", idAt(9, 2), withRef(erased.String()), asCallback), true},
		"callback of the canceled message": {sms("a", idAt(9, 2), withRef(canceled.String()), asCallback), false},
		"message with such a reference":    {sms("a", idAt(9, 2), withRef(erased.String())), false},
	} {
		if got := d.Match(c.record).Cancellation != nil; got != c.isCovered {
			t.Errorf("%s: got covered = %v, want %v", name, got, c.isCovered)
		}
	}
}

func TestErasureWinsThenIDThenNewestCutoff(t *testing.T) {
	id := idAt(1, 1)
	sale, all, byID := cutoff("a", "sale", 5), cutoff("a", "", 5), cancel("a", id)
	for i, c := range []struct {
		stops  []Stop
		winner uint64
	}{
		{[]Stop{erasing(cancel("", id)), byID, all}, 1}, {[]Stop{erasing(byID), byID}, 1},
		{[]Stop{erasing(all), byID, all}, 1}, {[]Stop{byID, sale}, 1},
		{[]Stop{sale, all}, 2}, {[]Stop{all, sale, sale}, 3},
	} {
		if got := newDriver(c.stops...).Match(sms("a", id, withRef("sale"))).Cancellation; got.Nonce != c.winner {
			t.Errorf("case %d: stop %d wins, want %d", i, got.Nonce, c.winner)
		}
	}
}

// The cutoffs arrive in any order, and each lacks the last IDs of some nodes.
func TestCutoffsOfOneCampaignCoverTheirUnion(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 300 {
		d := newDriver()
		var cutoffs []Stop
		for range 4 {
			s := cutoff("a", "sale", rng.IntN(10))
			for _, node := range rng.Perm(3)[:rng.IntN(4)] {
				s.Cutoff.LastIDs = append(s.Cutoff.LastIDs, idAt(rng.IntN(10), uint16(node+1)))
			}
			cutoffs = append(cutoffs, s)
			d.add(s)

			for n := range 44 {
				id := idAt(n/4, uint16(n%4+1))
				want := slices.ContainsFunc(cutoffs, func(s Stop) bool { return s.IsAfter(id) })
				if got := d.Match(sms("a", id, withRef("sale"))).Cancellation != nil; got != want {
					t.Fatalf("%v is covered: %t, want %t, after %s", id, got, want, encode(t, cutoffs))
				}
			}
		}
	}
}

func TestListPositionIsThatOfTheRecipientsLastStop(t *testing.T) {
	d := newDriver(optOut("a", 1, number, "to@example.org"), optOut("a", 2, "cc@example.org"),
		start("", "p", 3), removal("b", 4))
	email := func(to string, parts *message.ChannelFields) func(*message.Record) {
		return func(r *message.Record) { r.Channel, r.To, r.Parts = message.ChannelEmail, to, parts }
	}
	for r, wantIndex := range map[*message.Record]uint64{
		sms("a", idAt(1, 1)): 3,
		sms("b", idAt(1, 1)): 4,
		sms("a", idAt(1, 1), email("to@example.org", nil)):                                                    1,
		sms("a", idAt(1, 1), email("tO@example.org", nil)):                                                    1,
		sms("b", idAt(1, 1), email("to@example.org", nil)):                                                    0,
		sms("a", idAt(1, 1), email("to@example.org", &message.ChannelFields{CC: []string{"CC@example.org"}})): 2,
	} {
		if got := d.Match(r).ListPosition; got != wantIndex<<placeBits {
			t.Errorf("%s to %v: got position %d, want that of stop %d", r.Account, r.Recipients(), got, wantIndex)
		}
	}
}

func TestOpenStopAppliesUntilItIsLifted(t *testing.T) {
	shared, repeatedStart := open("", "p", 5), start("", "p", 1)
	repeatedStart.At = second(9)
	for name, c := range map[string]struct {
		stops    []Stop
		wantOpen int // for account a
	}{
		"shared number":             {[]Stop{shared, shared}, 1},
		"own and shared providers":  {[]Stop{shared, open("", "q", 5), open("a", "r", 5), open("b", "s", 5)}, 3},
		"START":                     {[]Stop{shared, start("", "p", 5)}, 0},
		"STOP after START":          {[]Stop{shared, start("", "p", 6), open("", "p", 6)}, 1},
		"overtaken START":           {[]Stop{shared, start("", "p", 4)}, 1},
		"START and overtaken START": {[]Stop{shared, start("", "p", 6), start("", "p", 4)}, 0},
		"overtaken STOP":            {[]Stop{shared, open("", "p", 1), start("", "p", 3)}, 1},
		"repeated START":            {[]Stop{start("", "p", 1), shared, repeatedStart}, 1},
		"other provider's START":    {[]Stop{shared, start("", "q", 6)}, 1},
		"other account's START":     {[]Stop{shared, start("b", "p", 6)}, 1},
		"removal":                   {[]Stop{shared, removal("a", 6)}, 0},
		"earlier removal":           {[]Stop{removal("a", 4), shared}, 1},
		"removal before late STOP":  {[]Stop{removal("a", 6), late(shared)}, 0},
		"other account's removal":   {[]Stop{shared, removal("b", 6)}, 1},
		"other scope's removal":     {[]Stop{shared, removalFrom(message.ScopeBulkEmail, "a", 6)}, 1},
	} {
		d := newDriver(c.stops...)
		if got := d.Match(sms("a", idAt(9, 1))).Open; len(got) != c.wantOpen {
			t.Errorf("%s: got %s, want %d stops", name, encode(t, got), c.wantOpen)
		}
		test := sms("a", idAt(9, 1), func(r *message.Record) { r.Test = true })
		whatsApp := sms("a", idAt(9, 1), func(r *message.Record) { r.Channel = message.ChannelWhatsApp })
		if d.Match(test).Open != nil || d.Match(whatsApp).Open != nil {
			t.Errorf("%s: a stop is open for a message that is not a live SMS", name)
		}
	}
}

// mixedStop returns the nth stop of an account that sends all kinds.
func mixedStop(n int) Stop {
	sender := Sender{Provider: "p", PhoneNumber: fmt.Sprint("+1303", 1_000_000+n)}
	return []Stop{
		cancelWithCopies("a", sms("a", idAt(n, 1), withKey(fmt.Sprint(n)))), erasing(cancel("", idAt(n, 1))),
		cutoff("a", fmt.Sprint(n), n, idAt(n, 1), idAt(n, 2), idAt(n, 3)), optOut("a", n, sender.PhoneNumber),
		{Open: &sender},
	}[n%5]
}

func TestMatchDoesNotAllocateForOtherMessages(t *testing.T) {
	d := newDriver()
	for n := range 100 {
		d.add(mixedStop(n))
	}
	r := sms("a", idAt(500, 1), withRef("sale"), withKey("key"))
	if allocations := testing.AllocsPerRun(100, func() { d.Match(r) }); allocations != 0 {
		t.Errorf("got %v allocations, want 0", allocations)
	}
}

// fill adds finished stops until the journal has dropped one.
func (d *driver) fill(stopFor func(n int) Stop) {
	for n := 0; d.gaps.byPosition.Len() == 0 && d.stops.Len() == n; n++ {
		d.finished = d.add(stopFor(n))
	}
}

func BenchmarkMatch(b *testing.B) {
	mixed, flooded := newDriver(), newDriver()
	mixed.commit.MaxBytes, flooded.commit.MaxBytes = 64<<20, 64<<20
	r := sms("a", idAt(1e6, 1), withRef("sale"), withKey("key"))
	mixed.fill(mixedStop)
	flooded.fill(func(n int) Stop {
		copies := cancelWithCopies("a", sms("a", idAt(n, 1), withKey("key")))
		return []Stop{cutoff("a", "sale", n), removal("a", n), copies}[n%3]
	})

	for _, c := range []struct {
		name string
		*driver
		record *message.Record
	}{
		{"empty", newDriver(), r}, {"other account", mixed, sms("b", r.ID, withRef("sale"), withKey("key"))},
		{"same account", mixed, r}, {"same keys", flooded, r},
	} {
		b.Run(c.name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				c.Match(c.record)
			}
			b.ReportMetric(float64(c.stops.Len()), "stops")
		})
	}
}
