package acceptance

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"forebay/appliance/appliancetest"
	"forebay/appliance/outbox"
	"forebay/sink/sinktest"
	"forebay/sink/sinktest/freeport"
)

// Three nodes run without a shared database, each with its own embedded store. Even so, no message
// may be sent twice. A request or batch that is repeated on another node must get the original
// response. Reusing an idempotency key with a different payload must be rejected. If all nodes
// receive requests with the same key concurrently, only one request may be accepted.
func TestIdempotencyKeysWorkAcrossNodesWithoutDatabase(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		hooks := appliancetest.NewWebhookReceiver(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithEmbeddedStore,
			appliancetest.WithWebhooks)
		message := map[string]any{"channel": "webhook", "to": hooks.URL + "/hook", "body": "b"}
		send := func(node uint16, key string, fields map[string]any) appliancetest.SubmitResult {
			return c.Nodes[node].Target().Send("", fields, http.Header{"Idempotency-Key": {key}})
		}
		sent := map[string]bool{}
		for _, nodes := range [][2]uint16{{1, 2}, {2, 1}, {3, 1}, {2, 3}} {
			key := rand.Text()
			first := send(nodes[0], key, message)
			repeatResult := send(nodes[1], key, message)
			sent[first.ID] = true
			isReplayOfFirst := repeatResult.ID == first.ID && repeatResult.Replayed && repeatResult.StatusCode == http.StatusAccepted
			if first.StatusCode != http.StatusAccepted || !isReplayOfFirst {
				t.Fatalf("at %v: %+v, and repeated %+v; want the same message", nodes, first, repeatResult)
			}
			mismatchResult := send(nodes[1], key, map[string]any{"channel": "archive", "body": "other"})
			if mismatchResult.StatusCode != http.StatusUnprocessableEntity || mismatchResult.ProblemCode != "idempotency_mismatch" {
				t.Fatalf("at %v, with another payload: %+v", nodes, mismatchResult)
			}
		}
		postBatchWithKey := func(node uint16, key string) string {
			_, text := c.Nodes[node].Request(http.MethodPost, "/v1/messages/batch", `{"channel":"archive","body":"b"}`+"\n",
				"Content-Type", "application/x-ndjson", "Idempotency-Key", key)
			var body appliancetest.ResponseBody
			must(t, "read "+text, json.Unmarshal([]byte(text), &body))
			return body.ID
		}
		key := rand.Text()
		if firstID, repeatID := postBatchWithKey(1, key), postBatchWithKey(3, key); firstID == "" ||
			repeatID != firstID {
			t.Fatalf("a batch is accepted as %q, and repeated as %q", firstID, repeatID)
		}

		ledger := appliancetest.NewSubmissionLedger()
		targets := []appliancetest.APITarget{c.Nodes[1].Target(), c.Nodes[2].Target(), c.Nodes[3].Target()}
		for range 6 {
			for key, ids := range submitConcurrently(ledger, rand.Text(), 10, 6, targets...) {
				if distinctIDs := slices.Compact(slices.Sorted(slices.Values(ids))); len(distinctIDs) != 1 {
					t.Fatalf("%s was accepted as %q, want one ID", key, distinctIDs)
				}
			}
		}
		must(t, "check the responses", checkOutcomes(ledger, "202", "409 in_progress"))
		for id := range sent {
			c.Nodes[1].WaitForStatus(id, "delivered")
		}
		if requests := len(hooks.AcceptedBodies("/hook")); requests != len(sent) {
			t.Errorf("the receiver got %d requests, want %d", requests, len(sent))
		}
	})
}

// Each of three nodes keeps its messages in its own embedded store. Listing messages on any node
// must return the messages of all three nodes, and must support pagination and filters. The usage
// statistics that a node reports must also cover all three nodes. While one node is down, the other
// two must report that node as unreachable.
func TestListAndUsageSpanNodesWithoutDatabase(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithEmbeddedStore)
		var messageIDs []string // newest first
		nodeOrder := []uint16{1, 3, 3, 2, 1}
		for i := range 40 {
			node := c.Nodes[nodeOrder[i%len(nodeOrder)]]
			body := fmt.Sprintf(`{"channel":"archive","body":"b","client_ref":"%d"}`, i%2)
			status, resp := node.Submit(body, "Prefer", "wait=30")
			if status != http.StatusCreated {
				t.Fatalf("submit: %d %+v", status, resp)
			}
			messageIDs = append(messageIDs, resp.ID)
		}
		slices.Sort(messageIDs) // within a millisecond, IDs from different nodes may sort out of acceptance order
		slices.Reverse(messageIDs)
		type listResponse struct {
			Data             []struct{ ID string }
			HasMore          bool     `json:"has_more"`
			NextCursor       string   `json:"next_cursor"`
			UnreachableNodes []uint16 `json:"unreachable_nodes"`
		}
		getPage := func(n *appliancetest.Node, q url.Values, wantUnreachable ...uint16) (l listResponse) {
			t.Helper()
			text := n.MustGet("/v1/messages?" + q.Encode())
			must(t, "read "+text, json.Unmarshal([]byte(text), &l))
			if !slices.Equal(l.UnreachableNodes, wantUnreachable) {
				t.Fatalf("%s reports the unreachable nodes %v, want %v", n.URL, l.UnreachableNodes, wantUnreachable)
			}
			return l
		}
		for nodeID, n := range c.Nodes {
			for _, limit := range []string{"7", "100"} {
				var got []string
				for q := (url.Values{"limit": {limit}}); ; {
					page := getPage(n, q)
					for _, m := range page.Data {
						got = append(got, m.ID)
					}
					if !page.HasMore {
						break
					}
					q.Set("cursor", page.NextCursor)
				}
				if !slices.Equal(got, messageIDs) {
					t.Errorf("node %d lists, in pages of %s:\n%v\nwant\n%v", nodeID, limit, got, messageIDs)
				}
			}
			if found := getPage(n, url.Values{"client_ref": {"1"}, "limit": {"100"}}); len(found.Data) != 20 {
				t.Errorf("node %d finds %d messages, want 20", nodeID, len(found.Data))
			}
		}
		fetchUsageTotal := func(n *appliancetest.Node) (status int, total int) {
			status, text := n.Request(http.MethodGet, "/v1/usage", "")
			var u struct{ Total int }
			must(t, "read "+text, json.Unmarshal([]byte(text), &u))
			return status, u.Total
		}
		for nodeID, n := range c.Nodes {
			if status, total := fetchUsageTotal(n); status != http.StatusOK || total != len(messageIDs) {
				t.Errorf("node %d counts %d messages: %d, want %d", nodeID, total, status, len(messageIDs))
			}
		}
		stoppedNode := c.Followers()[0]
		c.Stop(stoppedNode)
		for nodeID, n := range c.Nodes {
			if status, _ := fetchUsageTotal(n); status != http.StatusServiceUnavailable {
				t.Errorf("without node %d, node %d responds to the usage request with %d, want 503", stoppedNode, nodeID, status)
			}
			page := getPage(n, url.Values{"limit": {"100"}}, stoppedNode)
			if n := len(page.Data); n == 0 || n == len(messageIDs) {
				t.Errorf("without node %d, node %d lists %d messages", stoppedNode, nodeID, n)
			}
		}
	})
}

// The test needs real processes, for their startup warnings and for the event loop.
func TestOnlyClusterWithoutDatabaseWarnsAndReportsOneReplica(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ cluster, postgres, eventLoop, want bool }{
		"cluster on the event loop": {cluster: true, eventLoop: true, want: true},
		"cluster on net-http":       {cluster: true, want: true},
		"cluster with PostgreSQL":   {cluster: true, postgres: true},
		"single node":               {},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := appliancetest.NewProcess(t, t.TempDir(),
				fmt.Sprint("FOREBAY_HTTP_EVENT_LOOP=", test.eventLoop))
			if test.cluster {
				address := freeport.Address(t)
				p.SetEnv("FOREBAY_CLUSTER_LISTEN="+address,
					fmt.Sprintf("FOREBAY_CLUSTER_PEERS={1: %q}", address))
			}
			if test.postgres {
				p.SetEnv(storeFixture{sinktest.StartPostgres(t)}.processEnv()...)
			}
			checkOutput, err := p.Output("config", "check")
			must(t, "check the configuration", err)
			p.StartWithAccount()
			p.Client.CloseIdleConnections() // a new connection starts on the fast path
			single := p.Target().Send("", map[string]any{"channel": "archive", "body": "b"}, nil)
			_, batch := p.AsNode().Request(http.MethodPost, "/v1/messages/batch",
				`{"channel":"archive","body":"b"}`+"\n", "Content-Type", "application/x-ndjson")
			if single.StatusCode != http.StatusAccepted || !strings.Contains(batch, `"accepted"`) {
				t.Fatalf("got %+v and %s, want both accepted", single, batch)
			}
			p.Kill()
			const warning = "a cluster without PostgreSQL is deprecated"
			for claim, got := range map[string]bool{
				"config check warns":               strings.Contains(string(checkOutput), warning),
				"the node warns at startup":        strings.Contains(p.LogTail(), warning),
				"a response reports one replica":   single.Unreplicated,
				"a batch line reports one replica": strings.Contains(batch, `"replicas":1`),
			} {
				if got != test.want {
					t.Errorf("%s: got %v, want %v", claim, got, test.want)
				}
			}
		})
	}
}

// After "Forebay-Replicas: 1", clients such as the outbox poller repeat their request until it gets
// 201. A load balancer may send the repeated request to any node.
func TestRetryWaitsUntilStoredOnAnyNodeWithoutDatabase(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithEmbeddedStore)
		fields := map[string]any{"channel": "archive", "body": "b"}
		for nodeID, n := range c.Nodes {
			header := http.Header{"Idempotency-Key": {rand.Text()}}
			first := c.Nodes[1].Target().Send("", fields, header)
			header.Set("Prefer", "wait=1")
			got := n.Target().Send("", fields, header)
			if got.StatusCode != http.StatusCreated || got.ID != first.ID || !got.Unreplicated {
				t.Errorf("node %d: got %+v, want 201 and one replica for %s", nodeID, got, first.ID)
			}
			if status := c.Nodes[1].GetMessage(first.ID).Status; status != "stored" {
				t.Errorf("node %d responded while the message was %s", nodeID, status)
			}
		}

		a := &outboxApp{t: t, pg: sinktest.StartPostgres(t), node: c.Nodes[1], apiKey: c.APIKey}
		a.useDatabase(a.pg.URL(), outbox.SchemaSQL)
		a.insertMessages("", "row", 5)
		a.runPoller(a.node.URL)
		a.awaitNoRows("true")
	})
}
