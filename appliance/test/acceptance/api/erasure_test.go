package api

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
)

// erasureFixture is a cluster with a receiver that fails the test if a request contains a name
// whose erasure has succeeded. The receiver quotes each request in its response.
type erasureFixture struct {
	*appliancetest.Cluster
	t           *testing.T
	postgres    *pgtest.Postgres // nil with the embedded store
	receiverURL string

	mu     sync.Mutex // guards erased
	erased []string
}

func startErasureFixture(t *testing.T, nodeCount int, usePostgres bool) *erasureFixture {
	f := &erasureFixture{t: t}
	options := []appliancetest.Option{
		appliancetest.WithEmbeddedStore, appliancetest.WithWebhooks, acceptance.WithoutBreakers,
	}
	if usePostgres {
		f.postgres = pgtest.StartPostgres(t)
		options = append(options, appliancetest.WithPostgres(f.postgres.URL()), func(c *config.Config) {
			c.Buffer.Replicas = min(nodeCount, 2)
		})
	}
	f.receiverURL = sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		body, _ := io.ReadAll(req.Body)
		text := req.URL.Path + " " + string(body)
		f.checkNotErased("a request to the receiver", text)
		// The first element of the path selects the receiver's behavior.
		switch strings.Split(req.URL.Path, "/")[1] {
		case "slow":
			time.Sleep(150 * time.Millisecond)
		case "failing":
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		io.WriteString(w, text)
	})).URL
	f.Cluster = appliancetest.StartCluster(t, nodeCount, options...)
	return f
}

func (f *erasureFixture) checkNotErased(what, text string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, name := range f.erased {
		if strings.Contains(text, name) {
			f.t.Errorf("%s contains %s after its erasure: %s", what, name, text)
		}
	}
}

// erase erases a data subject, all of whose messages contain name.
func (f *erasureFixture) erase(n *appliancetest.Node, subject erasure.DataSubject, name string) {
	_, err := n.Admin.Erase(f.t.Context(), subject)
	must(f.t, "erase "+name, err)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.erased = append(f.erased, name)
}

// checkNothingIsLeft searches the database and the API for the erased names, after everything that
// was on its way has had time to arrive.
func (f *erasureFixture) checkNothingIsLeft() {
	time.Sleep(90 * time.Second)
	if f.postgres != nil {
		for _, row := range appliancetest.SearchPostgres(f.t, f.postgres.URL(), "person-") {
			f.checkNotErased("a row", row)
		}
	}
	admin := f.Nodes[1].Admin
	ids, err := admin.MessageIDs(f.t.Context(), appliancetest.MessageQuery{})
	must(f.t, "list the messages", err)
	for _, id := range ids {
		text, err := admin.MessageWithContent(f.t.Context(), id)
		must(f.t, "read a message", err)
		f.checkNotErased("the API", text)
	}
}

// TestErasureAtRandomMomentsLeavesNothing erases recipients and accounts while their messages are
// being stored, sent, retried, reported in callbacks and resent.
func TestErasureAtRandomMomentsLeavesNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for _, nodeCount := range []int{1, 3} {
		for store, usePostgres := range map[string]bool{"embedded": false, "postgres": true} {
			if nodeCount > 1 && !usePostgres {
				continue // a cluster needs PostgreSQL
			}
			t.Run(fmt.Sprintf("nodes=%d,store=%s", nodeCount, store), func(t *testing.T) {
				seed := rand.Uint64()
				t.Logf("seed %d", seed)
				acceptance.RunOnVirtualTime(t, func(t *testing.T) {
					f := startErasureFixture(t, nodeCount, usePostgres)
					random := rand.New(rand.NewPCG(seed, 0))
					for round := range testenv.IterationCount(8, 200) {
						f.eraseAtRandomMoment(random, fmt.Sprintf("person-%d-x", round))
					}
					f.checkNothingIsLeft()
				})
			})
		}
	}
}

func (f *erasureFixture) eraseAtRandomMoment(random *rand.Rand, name string) {
	randomNode := func() *appliancetest.Node { return f.Nodes[uint16(1+random.IntN(len(f.Nodes)))] }
	randomURL := func() string { return f.receiverURL + []string{"/ok", "/ok", "/slow", "/failing"}[random.IntN(4)] }
	randomDelay := func(limit time.Duration) time.Duration { return time.Duration(random.Int64N(int64(limit))) }
	to := randomURL() + "/" + name
	subject := erasure.DataSubject{To: to}
	if random.IntN(4) == 0 {
		subject = erasure.DataSubject{Account: "acme"}
	}
	for range 2 {
		acceptance.SubmitWebhook(randomNode(), to, map[string]any{"callback_url": randomURL()})
	}
	eraseAfter := randomDelay(time.Second)
	// Each client resends the newest messages and callbacks, starting shortly before the erasure.
	var clients sync.WaitGroup
	for range 3 {
		n, startAfter := randomNode(), eraseAfter-randomDelay(10*time.Millisecond)
		pause := randomDelay(4 * time.Millisecond)
		clients.Go(func() {
			time.Sleep(startAfter)
			ids, _ := n.Admin.MessageIDs(f.t.Context(),
				appliancetest.MessageQuery{Account: "acme", Status: "delivered"})
			for _, id := range ids[:min(len(ids), 5)] {
				n.Target().Send("/"+id+"/resend", map[string]any{}, nil) // fails once the message is erased
				time.Sleep(pause)
			}
		})
	}
	time.Sleep(eraseAfter)
	f.erase(randomNode(), subject, name)
	clients.Wait()
}

// TestErasureFindsCallbackInReplicaOfLostWAL resends a callback on a node that then loses its disk
// and is removed. The only copy of the callback is a replica on another node.
func TestErasureFindsCallbackInReplicaOfLostWAL(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startErasureFixture(t, 3, true)
		n, to := f.Nodes[3], f.receiverURL+"/ok/person-1"
		id := acceptance.SubmitWebhook(f.Nodes[1], to, map[string]any{"callback_url": f.receiverURL + "/ok"})
		time.Sleep(5 * time.Second)
		callbacks, err := n.Admin.MessageIDs(t.Context(), appliancetest.MessageQuery{ClientRef: id})
		must(t, "list the callbacks", err)
		acceptance.RejectInserts(f.postgres, "53100")
		if r := n.Target().Send("/"+callbacks[0]+"/resend", map[string]any{},
			nil); r.StatusCode != http.StatusAccepted || r.Unreplicated {
			t.Fatalf("resend: %+v", r)
		}
		f.Kill(3)
		f.postgres.ExecSQL("DROP FUNCTION refuse CASCADE")
		f.WaitForLeader()
		_, err = f.Nodes[1].Admin.RemoveMember(t.Context(), "3")
		must(t, "remove the node", err)
		acceptance.AwaitRaftCatchUp(t, f.Nodes[2])
		f.erase(f.Nodes[2], erasure.DataSubject{To: to}, "person-1")
		f.checkNothingIsLeft()
		if rows := appliancetest.PostgresRows(t, f.postgres.URL()); len(rows) != len(callbacks)+2 {
			t.Errorf("got %d rows, want the message, %d callbacks and the resend", len(rows), len(callbacks))
		}
	})
}

// The manual tells operators to drain a node after its removal, and warns that an erasure does not
// reach that node. Both statements rely on the behavior that this test checks.
func TestRemovedNodeRejectsSubmissionsAndStillStoresItsWAL(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startErasureFixture(t, 3, true)
		removed, to := f.Nodes[3], f.receiverURL+"/ok/person-1"
		acceptance.RejectInserts(f.postgres, "53100")
		id := acceptance.SubmitWebhook(removed, to, map[string]any{})
		_, err := f.Nodes[1].Admin.RemoveMember(t.Context(), "3")
		must(t, "remove the node", err)
		status, _ := removed.Submit(`{"channel":"archive","body":"b"}`)
		if status != http.StatusServiceUnavailable {
			t.Errorf("a submission to the removed node got %d, want 503", status)
		}
		time.Sleep(time.Minute)
		f.postgres.ExecSQL("DROP FUNCTION refuse CASCADE")
		// A drain does not wait for a database that the node still considers down.
		time.Sleep(30 * time.Second)
		report, err := removed.Admin.DrainAndWait(t.Context())
		must(t, "drain the removed node", err)
		rows := appliancetest.SearchPostgres(t, f.postgres.URL(), id)
		if len(rows) == 0 || report.MessagesInWAL != 0 {
			t.Errorf("found %d rows for the message and %d messages in the WAL, want it stored",
				len(rows), report.MessagesInWAL)
		}
	})
}

func TestExportCoversWALsOfOtherNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		// Without replicas, node 1 cannot find the message in its own WAL.
		c := appliancetest.StartCluster(t, 3, func(c *config.Config) { c.Buffer.Replicas = 1 })
		export := func() (string, error) {
			var text strings.Builder
			subject := erasure.DataSubject{Account: "acme"}
			_, err := c.Nodes[1].Admin.Stream(t.Context(), "POST /exports", subject, &text)
			return text.String(), err
		}
		const count = 5
		for range count {
			c.Nodes[3].MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		}
		if text, err := export(); err != nil || strings.Count(text, "\n") != count {
			t.Errorf("got %v and this export, want %d messages:\n%s", err, count, text)
		}
		c.Stop(3)
		if _, err := export(); err == nil {
			t.Error("the export succeeded while node 3 was unreachable")
		}
	})
}
