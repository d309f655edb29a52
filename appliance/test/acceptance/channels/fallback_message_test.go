package channels

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi"
	"forebay/httpapi/admin"
)

func newFallbackVendors(t *testing.T) *smsVendors {
	return newSMSVendors(t, "first", "preset: twilio", "down", "preset: twilio",
		"second", "preset: twilio, allowed_countries: [DE]")
}

// pairSubmission returns a message to PhoneNumber(2*i), with a fallback to the next number.
func pairSubmission(i, ttlSeconds int) map[string]any {
	m := smsSubmission("first", acceptance.PhoneNumber(2*i))
	m["ttl_seconds"], m["fallback"] = ttlSeconds, smsSubmission("second", acceptance.PhoneNumber(2*i+1))
	return m
}

// getPair waits until the pair is stored, because only then does a message name its fallback.
func getPair(t *testing.T, n *appliancetest.Node, id string) (first, fallback httpapi.MessageView) {
	t.Helper()
	appliancetest.Eventually(t, time.Minute, "the pair is stored", func() bool {
		must(t, "get the message", json.Unmarshal([]byte(n.MustGet("/v1/messages/"+id)), &first))
		return !first.Fallback.IsZero()
	})
	must(t, "get its fallback", json.Unmarshal([]byte(n.MustGet("/v1/messages/"+first.Fallback.String())), &fallback))
	return first, fallback
}

// The events of a generatedPair, and what each makes of a fallback that is still waiting.
var fallbackAfterEvent = map[string]string{
	"nothing": "waiting", "sent": "waiting", "delivered": "canceled", "cancel": "canceled",
	"undelivered 30003": "sent", "undelivered 21610": "canceled", // 21610 is an opt-out
}

// generatedPair is a message with a fallback, and what happens to it.
type generatedPair struct {
	id        string
	response  string   // "accept", "reject", "down", or a report that precedes the acceptance
	events    []string // one for each round
	ttlRounds int      // the first message expires late in this round, counted from 0
	want      string   // a value of fallbackAfterEvent
}

func (p *generatedPair) expect(next string) {
	if p.want == "waiting" {
		p.want = next
	}
}

func generatePairs(random *rand.Rand, count, rounds int) []generatedPair {
	pick := func(choices ...string) string { return choices[random.IntN(len(choices))] }
	pairs := make([]generatedPair, count)
	for i := range pairs {
		p := &pairs[i]
		p.ttlRounds = random.IntN(rounds)
		p.response = pick("accept", "accept", "accept", "sent", "reject", "down", "delivered", "undelivered 30003")
		if p.want = fallbackAfterEvent[p.response]; p.response == "reject" {
			p.want = "sent"
		} else if p.want == "" {
			p.want = "waiting"
		}
		for range rounds {
			if p.response == "reject" || p.response == "down" {
				p.events = append(p.events, pick("nothing", "nothing", "cancel"))
			} else {
				p.events = append(p.events,
					pick("nothing", "nothing", "sent", "delivered", "cancel", "undelivered 30003", "undelivered 21610"))
			}
		}
	}
	return pairs
}

// Each request goes to a random node. A fallback follows its cause within a second. In one round, a
// node is killed right after the events, and may then repeat what it was sending.
func TestExactlyTheNeededFallbacksAreSent(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		const rounds, roundSeconds = 3, 80
		random, v := rand.New(rand.NewPCG(testenv.Seed(t), 0)), newFallbackVendors(t)
		c := acceptance.StartNodes(t, 3, append(options, v.configure)...)
		nodeCount, crashRound := 3, 1+random.IntN(rounds-1)
		if c.Nodes[1] == c.Nodes[2] {
			nodeCount = 1
		}
		anyNode := func() *appliancetest.Node { return c.Nodes[uint16(1+random.IntN(nodeCount))] }
		_, err := v.assignProviders(c.Nodes[1]).Admin.ForceBreaker(t.Context(), "down", "open")
		must(t, "stop a provider", err)
		useUnlimitedPlan(t, c.Nodes[1])

		pairs, responseTo := generatePairs(random, 60, rounds), map[string]string{}
		for i, p := range pairs {
			responseTo[acceptance.PhoneNumber(2*i)] = p.response
		}
		earlyReportNode := anyNode()
		v.onRequest(func(w http.ResponseWriter, r smsRequest) bool {
			if response := responseTo[r.to]; response == "reject" {
				acceptance.RespondJSON(w, 400, `{"code": 21211}`)
				return true
			} else if fallbackAfterEvent[response] != "" {
				r.report(earlyReportNode, response)
			}
			return false
		})
		start := time.Now()
		for i, p := range pairs {
			m := pairSubmission(i, p.ttlRounds*roundSeconds+roundSeconds*3/4)
			if p.response == "down" {
				m["provider"] = "down"
			}
			pairs[i].id = anyNode().MustSubmit(m)
		}
		hasCrashed := false
		check := func(when string) {
			t.Helper()
			for i, p := range pairs {
				got := len(v.requestsFor(acceptance.PhoneNumber(2*i + 1)))
				if (got > 0) != (p.want == "sent") || got > 1 && !hasCrashed {
					t.Fatalf("%s: the fallback was sent %d times: %+v", when, got, p)
				}
			}
		}
		time.Sleep(5 * time.Second)
		check("after the responses")

		for round := range rounds {
			for i := range pairs {
				p := &pairs[i]
				switch event := p.events[round]; event {
				case "nothing":
				case "cancel":
					status, text := anyNode().Request("POST", "/v1/messages/"+p.id+"/cancel", "")
					if want := map[string]int{"waiting": 200, "sent": 409}[p.want]; want != 0 && status != want {
						t.Errorf("cancel %+v: got %d %s", p, status, text)
					}
				default:
					v.requestsFor(acceptance.PhoneNumber(2 * i))[0].report(anyNode(), event)
				}
				p.expect(fallbackAfterEvent[p.events[round]])
			}
			if round == crashRound {
				c.Kill(1)
				c.Start(1)
				hasCrashed = true
			} else {
				time.Sleep(time.Second)
				check(fmt.Sprint("after the events of round ", round))
			}
			time.Sleep(time.Until(start.Add(time.Duration(round+1) * roundSeconds * time.Second)))
			for i := range pairs {
				if pairs[i].ttlRounds == round {
					pairs[i].expect("sent")
				}
			}
			check(fmt.Sprint("at the end of round ", round))
		}
		for _, p := range pairs {
			if first, fallback := getPair(t, anyNode(), p.id); fallback.Status != p.want ||
				fallback.FallbackOf != first.ID {
				t.Errorf("%+v: got the fallback %+v", p, fallback)
			}
		}
		appliancetest.CheckNoMessagesMissing(t, c.Nodes[1].Admin)
	})
}

func TestUnusedFallbackIsSilentAndCountedSeparately(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v, callbacks := newFallbackVendors(t), appliancetest.NewWebhookReceiver(t)
		n := v.start(append(options, appliancetest.WithWebhooks)...)
		var ids []string
		for i, report := range []string{"delivered", "undelivered 30003", "sent"} {
			m := pairSubmission(i, 600)
			m["client_ref"], m["callback_url"] = "codes", callbacks.URL+"/c"
			ids = append(ids, n.MustSubmit(m))
			n.WaitForStatus(ids[i], "sent")
			v.requestsFor(acceptance.PhoneNumber(2 * i))[0].report(n, report)
		}
		time.Sleep(time.Second)
		checkCampaignCounts(t, n, "codes", "1 sms delivered, 2 sms sent, 1 sms undelivered")
		const unused = `"unused_fallbacks":[{"channel":"sms","status":"canceled","count":1},` +
			`{"channel":"sms","status":"scheduled","count":1}]`
		if got := n.MustGet("/v1/messages/counts?client_ref=codes"); !strings.Contains(got, unused) {
			t.Errorf("got %s, want %s", got, unused)
		}
		if got := cancelCampaign(t, n, "codes"); got.Canceled != 1 {
			t.Errorf("got %+v, want only the waiting fallback", got)
		}
		if status, text := n.Request("POST", "/v1/messages/"+ids[0]+"/cancel", ""); status != 409 {
			t.Errorf("cancel a message that has arrived: got %d %s", status, text)
		}
		time.Sleep(time.Second)
		for i, want := range []int{0, 2, 0} { // queued and sent
			if got := strings.Count(fmt.Sprint(callbacks.AcceptedBodies("/c")), `"fallback_of":"`+ids[i]); got != want {
				t.Errorf("fallback %d caused %d callbacks, want %d", i, got, want)
			}
		}
		recipientsFixture{t: t, Node: n}.checkUsage("canceled:2 delivered:1 sent:2 undelivered:1")

		status, text := n.Request("POST", "/v1/messages/"+ids[1]+"/resend", "")
		if resent := n.WaitForStatus(acceptance.FirstID(text), "sent"); status != 202 ||
			strings.Contains(n.MustGet("/v1/messages/"+acceptance.FirstID(text)), "fallback") {
			t.Errorf("resend: got %d %+v, want a copy without a fallback", status, resent)
		}
	})
}

func TestSuppressionAndErasureCoverBothMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newFallbackVendors(t)
		n := v.start(options...)
		suppress := func(i int, reason string) {
			if reason != "" {
				n.Request("PUT", "/v1/suppressions/"+acceptance.PhoneNumber(i), `{"reason":"`+reason+`"}`)
			}
		}
		for i, c := range []struct{ first, fallback, priority, want string }{
			{"bounce", "", "low", "sent"}, {"unsubscribe", "", "low", "canceled"},
			{"manual", "", "critical", "sent"}, {"bounce", "bounce", "low", "suppressed"},
		} {
			suppress(2*i, c.first)
			suppress(2*i+1, c.fallback)
			m := pairSubmission(i, 600)
			m["priority"] = c.priority
			id := n.MustSubmit(m)
			time.Sleep(time.Second)
			if first, fallback := getPair(t, n, id); first.Status != "suppressed" || fallback.Status != c.want {
				t.Errorf("%+v: got %s and %s", c, first.Status, fallback.Status)
			}
		}

		id := n.MustSubmit(pairSubmission(10, 600))
		n.WaitForStatus(id, "sent")
		first, _ := getPair(t, n, id)
		eraseRecipient(t, n, acceptance.PhoneNumber(20))
		if got := n.GetMessage(first.Fallback.String()).Status; got != "canceled" {
			t.Errorf("the fallback of an erased message is %s", got)
		}
	})
}

func eraseRecipient(t *testing.T, n *appliancetest.Node, to string) {
	t.Helper()
	got, err := admin.Call[erasure.Response](t.Context(), n.Admin.Client, "POST /erasures", erasure.DataSubject{To: to})
	if err != nil || got.Erased != 1 {
		t.Errorf("erase %s: got %+v, error %v", to, got, err)
	}
}

func TestPairInTheWALCanBeCanceledAndErased(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		v, pg := newFallbackVendors(t), pgtest.StartPostgres(t)
		n := v.start(appliancetest.WithPostgres(pg.URL()))
		forceInserts := func(action string) {
			if _, err := n.Admin.ForceBreaker(t.Context(), "database", action); err != nil {
				t.Error(err)
			}
		}
		forceInserts("open")
		canceledID, erasedID := n.MustSubmit(pairSubmission(0, 60)), n.MustSubmit(pairSubmission(1, 60))
		if status, text := n.Request("POST", "/v1/messages/"+canceledID+"/cancel", ""); status != 202 {
			t.Errorf("cancel: got %d %s", status, text)
		}
		time.AfterFunc(5*time.Second, func() { forceInserts("close") })
		eraseRecipient(t, n, acceptance.PhoneNumber(3))
		n.WaitForStatus(erasedID, "sent")
		n.WaitForStatus(canceledID, "canceled")
		if _, fallback := getPair(t, n, canceledID); fallback.Status != "canceled" {
			t.Errorf("the fallback of a canceled message is %s", fallback.Status)
		}
		if found := appliancetest.SearchPostgres(t, pg.URL(), acceptance.PhoneNumber(3)); len(found) > 0 {
			t.Errorf("the erased number is still in %v", found)
		}
	})
}

func TestFallbackMeetsTheRulesOfAnyMessage(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := newFallbackVendors(t).start()
		acme, err := n.Admin.Account(t.Context(), "acme")
		must(t, "read the account", err)
		_, err = admin.Call[any](t.Context(), n.Admin.Client, "PUT /plans/"+acme.Plan,
			map[string]any{"channels": []string{"sms", "archive"}, "per_day": 5})
		must(t, "change the plan", err)
		valid, _ := json.Marshal(pairSubmission(0, 30), json.Deterministic(true))
		const inFallback = `"provider":"second"`
		for _, c := range []struct{ old, new, key, want string }{
			{`,"ttl_seconds":30`, ``, "a", `422 "#/ttl_seconds"`},
			{`"sms",` + inFallback, `"archive"`, "a", `422 "#/fallback/channel"`},
			{`"sms",` + inFallback + `,"to":"+`, `"http","to":"`, "a", `403 "#/fallback"`},
			{inFallback, `"provider":"unknown"`, "a", `403 "#/fallback/provider"`},
			{inFallback, `"priority":"low"`, "a", `422 "#/fallback/priority"`},
			{inFallback, `"fallback":{}`, "a", `422 "#/fallback/fallback"`},
			{inFallback, `"bdy":"x"`, "a", `"#/fallback/bdy"`},
			{acceptance.PhoneNumber(1), "+33612345678", "a", `422 "#/fallback/to"`},
			{"", "", "a", "202"},
			{inFallback, inFallback + `,"ttl_seconds":9`, "a", "202"}, // a retry
			{acceptance.PhoneNumber(1), acceptance.PhoneNumber(3), "a", "422 idempotency_mismatch"},
			{"", "", "b", "202"},
			{"", "", "c", "429"}, // one message of five is left
		} {
			body := strings.Replace(string(valid), c.old, c.new, 1)
			status, text := n.Request("POST", "/v1/messages", body, "Idempotency-Key", c.key)
			isMissing := func(part string) bool { return !strings.Contains(fmt.Sprint(status, text), part) }
			if slices.ContainsFunc(strings.Fields(c.want), isMissing) {
				t.Errorf("%s: got %d %s, want %s", body, status, text, c.want)
			}
		}
		_, text := n.Request("POST", "/v1/messages/batch", string(valid), "Content-Type", "application/x-ndjson")
		if !strings.Contains(text, `"error"`) {
			t.Errorf("a batch beyond the quota got %s", text)
		}
		if got := strings.Count(n.MustGet("/v1/messages"), `"channel":"sms"`); got != 4 {
			t.Errorf("%d messages are stored, want 4", got)
		}
	})
}

func TestFallbackOfTestMessageIsSimulated(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		v := newFallbackVendors(t)
		n := v.start()
		key, err := n.Admin.CreateKey(t.Context(), "acme", cluster.CreateKeyRequest{IsTest: true})
		must(t, "create a test key", err)
		n.APIKey = key.Secret
		m := pairSubmission(0, 60)
		m["to"] = "+0001232" // always fails
		id := n.MustSubmit(m)
		time.Sleep(time.Second)
		if _, fallback := getPair(t, n, id); fallback.Status != "delivered" || len(v.requestsFor(fallback.To)) > 0 {
			t.Errorf("got %+v, want a simulated delivery", fallback)
		}
	})
}
