package channels

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
)

// retryFixture is a cluster with PostgreSQL to which a client repeats scheduled webhooks.
type retryFixture struct {
	*appliancetest.Cluster
	t        *testing.T
	pg       *pgtest.Postgres
	receiver *appliancetest.WebhookReceiver
	sendAt   time.Time
}

func newRetryFixture(t *testing.T) *retryFixture {
	f := &retryFixture{t: t, pg: pgtest.StartPostgres(t), receiver: appliancetest.NewWebhookReceiver(t)}
	f.Cluster = appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, appliancetest.WithPostgres(f.pg.URL()))
	f.waitUntilDrained()
	f.sendAt = time.Now().Add(90 * time.Second)
	return f
}

func (f *retryFixture) waitUntilDrained() {
	for _, n := range f.Nodes {
		n.WaitForStore()
		appliancetest.WaitUntilDrained(f.t, n.Admin)
	}
}

func (f *retryFixture) submit(node uint16, key string, prefer ...string) appliancetest.SubmitResult {
	f.t.Helper()
	fields := map[string]any{"channel": "webhook", "to": f.receiver.URL + "/", "body": key,
		"client_ref": key, "send_at": f.sendAt}
	switch key {
	case "event":
		fields["to"], fields["type"] = nil, "order.paid"
	case "mismatch":
		fields["body"] = fmt.Sprint("from node ", node)
	}
	r := f.Nodes[node].Target().Send("", fields, http.Header{"Idempotency-Key": {key}, "Prefer": prefer})
	if r.ID == "" {
		f.t.Fatalf("submit %q to node %d: %+v", key, node, r)
	}
	return r
}

// expect sends a request for a path under /v1/messages to node 3.
func (f *retryFixture) expect(method, path string, wantStatus int, wantTexts ...string) {
	f.t.Helper()
	status, text := f.Nodes[3].Request(method, "/v1/messages/"+path, "")
	ok := status == wantStatus
	for _, want := range wantTexts {
		ok = ok && strings.Contains(text, want)
	}
	if !ok {
		f.t.Errorf("%s %s: got %d %s, want %d with %q", method, path, status, text, wantStatus, wantTexts)
	}
}

func TestSecondIDStandsForItsMessage(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f, network := newRetryFixture(t), sim.NetworkOf(t)
		f.Nodes[1].AddEndpoint(f.receiver.URL + "/")
		first, second := map[string]string{}, map[string]string{}
		for _, key := range []string{"canceled", "ref", "operator", "event", "sent", "mismatch", "stopped"} {
			first[key] = f.submit(1, key, "wait=30").ID
		}
		f.pg.Stop(pgtest.StopFast)
		network.Partition(appliancetest.HostName(1), appliancetest.HostName(2))
		time.Sleep(5 * time.Second)
		first["unstored"] = f.submit(1, "unstored").ID
		for key := range first {
			if second[key] = f.submit(2, key).ID; second[key] == first[key] {
				t.Fatalf("%q got no second ID", key)
			}
		}
		f.expect("POST", second["stopped"]+"/cancel", 202)
		network.Heal()
		time.Sleep(15 * time.Second)
		for _, id := range []string{second["unstored"], f.submit(2, "only copy").ID} {
			f.expect("POST", id+"/cancel", 202)
			f.expect("GET", id, 200, `"status":"accepted"`)
		}

		waited := make(chan appliancetest.SubmitResult, 1)
		go func() { waited <- f.submit(2, "sent", "wait=30") }()
		time.Sleep(time.Second)
		f.pg.Start()
		if r := <-waited; r.ID != second["sent"] || r.MessageStatus != "scheduled" {
			t.Errorf("Prefer: wait: got %+v, want the second ID with the original's status", r)
		}
		f.waitUntilDrained()
		f.expect("GET", first["unstored"], 200, `"status":"canceled"`)
		for _, id := range []string{second["canceled"], second["canceled"], second["event"], second["unstored"]} {
			f.expect("POST", id+"/cancel", 200, `"id":"`+id, `"status":"canceled"`)
		}
		f.expect("POST", "cancel?client_ref=ref", 200, `"canceled":1,`)
		_, err := f.Nodes[2].Admin.CancelMessage(t.Context(), second["operator"])
		must(t, "cancel as an operator", err)
		f.expect("POST", second["mismatch"]+"/cancel", 409)
		f.expect("GET", second["mismatch"], 200, `"status":"duplicate"`, "idempotency_mismatch")
		f.expect("POST", second["sent"]+"/resend", 409)

		time.Sleep(time.Until(f.sendAt) + 5*time.Second)
		if got := f.receiver.DeliveryCountsByID(); len(got) != 2 || got[first["sent"]] != 1 ||
			got[first["mismatch"]] != 1 {
			t.Errorf("got %q, want only the two messages that were not canceled", f.receiver.AcceptedBodies("/"))
		}
		f.expect("GET", second["sent"], 200, `"id":"`+second["sent"], `"duplicate_of":"`+first["sent"],
			`"status":"delivered"`, `"attempts"`)
		f.expect("POST", second["sent"]+"/cancel", 409)
		resend := f.Nodes[2].Target().Send("/"+second["sent"]+"/resend", nil, nil)
		f.expect("GET", resend.ID, 200, `"resend_of":"`+first["sent"])
	})
}

// Retention or an erasure can remove the original before the duplicate.
func TestSecondIDOfRemovedOriginalNeedsNoOtherNode(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f, network := newRetryFixture(t), sim.NetworkOf(t)
		first := f.submit(1, "removed", "wait=30").ID
		f.pg.Stop(pgtest.StopFast)
		network.Partition(appliancetest.HostName(1), appliancetest.HostName(2))
		time.Sleep(5 * time.Second)
		second := f.submit(2, "removed").ID
		network.Heal()
		f.pg.Start()
		f.waitUntilDrained()
		time.Sleep(2 * time.Minute) // until no WAL has the original

		conn, err := pgtest.Connect(t.Context(), t, f.pg.URL())
		must(t, "connect", err)
		defer conn.Close(t.Context())
		_, err = conn.Exec(t.Context(), "DELETE FROM messages WHERE id = $1", first)
		must(t, "remove the original", err)
		f.Kill(1)

		f.expect("GET", second, 200, `"status":"duplicate"`, `"duplicate_of":"`+first)
	})
}

// The database is up, but node 2 drains nothing, because its inserts wait for a lock.
func TestRetryAndCancelBehindBacklog(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f, network := newRetryFixture(t), sim.NetworkOf(t)
		conn, err := pgtest.Connect(t.Context(), t, f.pg.URL())
		must(t, "connect", err)
		defer conn.Close(t.Context())
		_, err = conn.Exec(t.Context(), `CREATE FUNCTION block() RETURNS trigger LANGUAGE plpgsql AS
				'BEGIN PERFORM pg_advisory_xact_lock_shared(7); RETURN NEW; END';
			CREATE TRIGGER block BEFORE INSERT ON claims FOR EACH ROW
				WHEN (NEW.key LIKE '%blocker%') EXECUTE FUNCTION block();
			SELECT pg_advisory_lock(7)`)
		must(t, "block inserts", err)
		blockedAt := time.Now()
		for i := range 6 {
			f.submit(2, fmt.Sprint("blocker", i))
			time.Sleep(50 * time.Millisecond)
		}
		// Node 1 does not know of the backlog yet, so it accepts and stores a copy.
		overtaken, stored := f.submit(2, "overtaken").ID, f.submit(1, "overtaken", "wait=1").ID
		f.expect("GET", overtaken, 200, `"status":"accepted"`)
		f.expect("POST", overtaken+"/cancel", 202)

		waiting := f.submit(2, "waiting").ID
		time.Sleep(4 * time.Second)
		f.expect("GET", waiting, 200, `"status":"accepted"`)
		if r := f.submit(1, "waiting"); r.ID != waiting {
			t.Errorf("retry of a message in a lagging WAL: got %+v, want %s", r, waiting)
		}
		// The stop names the key, so a later retry cannot revive the message.
		f.expect("POST", waiting+"/cancel", 202)
		network.Partition(appliancetest.HostName(1), appliancetest.HostName(2))
		f.expect("GET", f.submit(1, "waiting", "wait=1").ID, 200, `"status":"canceled"`)
		network.Heal()
		_, err = conn.Exec(t.Context(), "SELECT pg_advisory_unlock(7)")
		must(t, "unblock inserts", err)
		blockedFor := time.Since(blockedAt)
		f.waitUntilDrained()
		f.expect("GET", waiting, 200, `"status":"canceled"`)

		// The blocked inserts delay their messages by as long as they were blocked.
		time.Sleep(time.Until(f.sendAt) + blockedFor + time.Second)
		f.expect("GET", stored, 200, `"status":"canceled"`)
		if got := f.receiver.AcceptedBodies("/"); len(got) != 6 {
			t.Errorf("got %q, want only the blockers", got)
		}
		appliancetest.CheckNoMessagesMissing(t, f.Nodes[2].Admin)
	})
}

func TestPeersAnswerForKeysWhileDatabaseIsDown(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f, network := newRetryFixture(t), sim.NetworkOf(t)
		first := map[string]string{"stored": f.submit(1, "stored", "wait=30").ID}
		for node := range f.Nodes { // one of them has a replica
			if r := f.submit(node, "stored", "wait=30"); r.StatusCode != http.StatusCreated {
				t.Errorf("retry with Prefer: wait on node %d: got %+v, want 201", node, r)
			}
		}
		f.pg.Stop(pgtest.StopFast)
		time.Sleep(5 * time.Second)
		first["unstored"] = f.submit(1, "unstored").ID
		expectReplay := func(key string, wantDelay time.Duration) {
			t.Helper()
			start := time.Now()
			r := f.submit(2, key)
			if delay := time.Since(start); r.ID != first[key] || !r.Replayed || r.Unreplicated || delay != wantDelay {
				t.Errorf("%s: got %+v after %v, want %s after %v", key, r, delay, first[key], wantDelay)
			}
		}
		time.Sleep(time.Second)
		expectReplay("stored", 0)
		expectReplay("unstored", 0)
		// A frozen node delays one lookup.
		network.Partition(appliancetest.HostName(2), appliancetest.HostName(3))
		expectReplay("stored", 200*time.Millisecond)
		for range 5 {
			time.Sleep(time.Second)
			expectReplay("stored", 0)
		}
		network.Heal()
	})
}
