package guarantees

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi"
	"forebay/wal/message"
)

// TestAPIKeysWorkOnAllNodes creates accounts and API keys on different nodes. Every key must work
// on every node. The keys must still work after the leader has restarted, and after all nodes have
// restarted.
func TestAPIKeysWorkOnAllNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		for _, n := range c.Nodes {
			wantNodeAcceptsMessage(t, n)
		}
		checkPlatformKey(t, c.Nodes[1], c.Nodes[2])
		oldLeader := c.WaitForLeader()
		c.Stop(oldLeader)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		follower := c.Nodes[c.Followers()[0]]
		if _, err := follower.Admin.CreateAccount(ctx,
			cluster.CreateAccountRequest{ID: "later", Plan: "basic"}); err != nil {
			t.Fatalf("create an account on a follower: %v", err)
		}
		key, err := follower.Admin.CreateKey(ctx, "later", cluster.CreateKeyRequest{})
		must(t, "create a key on a follower", err)
		follower.APIKey = key.Secret
		// A new API key must work immediately on the node through which it was created.
		wantNodeAcceptsMessage(t, follower)
		c.Start(oldLeader)
		c.WaitForAPIKey(key.Secret)
		c.Nodes[oldLeader].APIKey = key.Secret
		wantNodeAcceptsMessage(t, c.Nodes[oldLeader])

		for _, n := range []uint16{1, 2, 3} {
			c.Stop(n)
		}
		c.Start(3, 1, 2)
		c.WaitForAPIKey(key.Secret)
		for _, n := range c.Nodes {
			n.APIKey = key.Secret
			wantNodeAcceptsMessage(t, n)
		}
	})
}

// checkPlatformKey uses a platform key on the first node to send a message for an account that does
// not exist yet. The new account must then be usable on the second node. A plan change made on the
// second node must take effect on the first node.
func checkPlatformKey(t *testing.T, firstNode, secondNode *appliancetest.Node) {
	t.Helper()
	key, err := firstNode.Admin.CreateKey(t.Context(), "",
		cluster.CreateKeyRequest{IsPlatformKey: true, AccountPrefix: "user-"})
	must(t, "create a platform key", err)
	for _, step := range []struct {
		n                                                *appliancetest.Node
		method, path, accountID, requestedPlan, wantText string
		status                                           int
	}{
		{firstNode, "POST", "/v1/messages", "user-1", "basic", `"accepted"`, 202},
		{secondNode, "POST", "/v1/messages", "user-1", "", `"accepted"`, 202},
		{secondNode, "GET", "/v1/limits", "user-1", "", `"plan":"basic"`, 200},
		{secondNode, "POST", "/v1/messages", "user-1", "premium", `"accepted"`, 202},
		{firstNode, "GET", "/v1/limits", "user-1", "", `"plan":"premium"`, 200},
		{firstNode, "GET", "/v1/limits", "user-1", "gold", "the available plans are basic,", 422},
		{firstNode, "GET", "/v1/limits", "acme", "", "forbidden", 403},
		{secondNode, "GET", "/v1/limits", "", "", "Forebay-Account", 400},
	} {
		status, text := step.n.Request(step.method, step.path, acceptance.ArchiveMessageJSON, "Authorization",
			"Bearer "+key.Secret, "Forebay-Account", step.accountID, "Forebay-Plan", step.requestedPlan)
		if status != step.status || !strings.Contains(text, step.wantText) {
			t.Errorf("%s %s for %q on %q: got %d %s, want %d with %s",
				step.method, step.path, step.accountID, step.requestedPlan, status, text, step.status, step.wantText)
		}
	}
	account, err := secondNode.Admin.Account(t.Context(), "user-1")
	if err != nil || account.Plan != "premium" || account.ActiveKeys != 0 {
		t.Errorf("the implicitly created account: got %+v, %v", account, err)
	}
}

// wantNodeAcceptsMessage checks that a node accepts a message. It retries after a 503, because the
// node may have to wait for a leader before it can lease part of the account's quota.
func wantNodeAcceptsMessage(t *testing.T, n *appliancetest.Node) {
	t.Helper()
	var status int
	var a appliancetest.ResponseBody
	appliancetest.Eventually(t, time.Minute, "the node can lease the account's quota", func() bool {
		status, a = n.Submit(`{"channel":"archive","body":"from anywhere"}`)
		return status != http.StatusServiceUnavailable
	})
	if status != http.StatusAccepted {
		t.Errorf("%s: got %d %+v, want 202", n.URL, status, a)
	}
}

// TestClusterMessageLookupWorksOnAnyNode looks up messages on the nodes that did not accept them.
// It covers three cases: the messages are in the accepting node's WAL, the messages are in the
// store, and that node is down.
func TestClusterMessageLookupWorksOnAnyNode(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		forceDatabaseBreaker := func(mode string) {
			for _, n := range c.Nodes {
				_, err := n.Admin.ForceBreaker(t.Context(), "database", mode)
				must(t, "force the database's breaker", err)
			}
		}
		forceDatabaseBreaker("open") // keeps the messages in the WALs
		ids := map[uint16]string{}
		for nodeID, n := range c.Nodes {
			status, a := n.Submit(`{"channel":"archive","body":"from anywhere"}`)
			if status != http.StatusAccepted {
				t.Fatalf("node %d: got %d", nodeID, status)
			}
			ids[nodeID] = a.ID
		}
		wantEverywhere := func(when string) {
			t.Helper()
			for nodeID, n := range c.Nodes {
				for ownerNodeID, id := range ids {
					if status, a := n.Get("/v1/messages/" + id); status != http.StatusOK || a.ID != id {
						t.Errorf("%s, on node %d, message of node %d: got %d %+v, want 200",
							when, nodeID, ownerNodeID, status, a)
					}
					if _, err := n.Admin.Message(t.Context(), id); err != nil {
						t.Errorf("%s, admin API on node %d, message of node %d: %v", when, nodeID, ownerNodeID, err)
					}
				}
			}
		}
		wantEverywhere("in the WAL")
		forceDatabaseBreaker("auto")
		for _, n := range c.Nodes {
			appliancetest.WaitUntilDrained(t, n.Admin)
		}
		wantEverywhere("stored")

		// Another account cannot see the messages on any node, and an ID from an unknown node is
		// not found.
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err := c.Nodes[1].Admin.CreateAccount(ctx, cluster.CreateAccountRequest{ID: "other", Plan: "basic"})
		must(t, "create an account", err)
		key, err := c.Nodes[1].Admin.CreateKey(ctx, "other", cluster.CreateKeyRequest{})
		must(t, "create a key", err)
		c.WaitForAPIKey(key.Secret)
		for nodeID, n := range c.Nodes {
			nodeAsOtherAccount := *n
			nodeAsOtherAccount.APIKey = key.Secret
			for _, id := range ids {
				if status, _ := nodeAsOtherAccount.Get("/v1/messages/" + id); status != http.StatusNotFound {
					t.Errorf("another account on node %d: got %d, want 404", nodeID, status)
				}
			}
			unknownID := message.NewID(uint64(time.Now().UnixMilli()), 0, 999, message.Normal, 1).String()
			if status, _ := n.Get("/v1/messages/" + unknownID); status != http.StatusNotFound {
				t.Errorf("message of an unknown node, on node %d: got %d, want 404", nodeID, status)
			}
		}

		c.Stop(c.Followers()[0])
		wantEverywhere("one node down")
	})
}

// TestClusterStatusReportsRolesReachabilityAndLag checks the members' roles, reachability and lag
// as each node reports them, before and after a follower is stopped and removed.
func TestClusterStatusReportsRolesReachabilityAndLag(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		leader := c.WaitForLeader()
		for nodeID, n := range c.Nodes {
			appliancetest.Eventually(t, time.Minute, "all members are reported as reachable and caught up",
				func() bool {
					s, err := n.Admin.Cluster(t.Context())
					if err != nil || s.Leader != leader || len(s.Members) != 3 {
						return false
					}
					for _, m := range s.Members {
						if !m.Reachable || m.RaftLogLag == nil || *m.RaftLogLag != 0 ||
							(m.Role == "leader") != (m.Node == leader) {
							return false
						}
					}
					return true
				})
			if _, ok := c.Nodes[leader]; !ok {
				t.Fatalf("node %d reports node %d as the leader, which is not running", nodeID, leader)
			}
		}
		// The cluster writes an entry each second, and pings as often. Whatever the phase between the
		// two, a healthy peer has no lag.
		for range 20 {
			time.Sleep(110 * time.Millisecond)
			s, err := c.Nodes[c.Followers()[0]].Admin.Cluster(t.Context())
			must(t, "get the members", err)
			for _, m := range s.Members {
				if m.Node != c.Followers()[0] && *m.RaftLogLag != 0 {
					t.Fatalf("node %d has a lag of %d", m.Node, *m.RaftLogLag)
				}
			}
		}
		stoppedNode := c.Followers()[0]
		c.Stop(stoppedNode)
		survivor := c.Nodes[c.WaitForLeader()]
		appliancetest.Eventually(t, time.Minute, "the stopped node is reported as unreachable", func() bool {
			s, err := survivor.Admin.Cluster(t.Context())
			must(t, "get the members", err)
			for _, m := range s.Members {
				if m.Node == stoppedNode {
					return !m.Reachable && m.RaftLogLag == nil
				}
			}
			return false
		})
		wantNodeAcceptsMessage(t, survivor)
		if _, err := survivor.Admin.RemoveMember(t.Context(), strconv.Itoa(int(stoppedNode))); err != nil {
			t.Errorf("remove the stopped node: %v", err)
		}
		if s, err := survivor.Admin.Cluster(t.Context()); err != nil || len(s.Members) != 2 {
			t.Errorf("got %+v, %v, want two members", s, err)
		}
		if _, err := survivor.Admin.RemoveMember(t.Context(), "9"); err == nil {
			t.Error("removing a non-member succeeded, want an error")
		}
	})
}

// TestClusterCancelWorksOnAnyNode checks that a cancellation is decided by the node that owns the
// message, whichever node receives the request. All nodes must report the same result afterward.
func TestClusterCancelWorksOnAnyNode(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		sendAt := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
		status, scheduledResponse := c.Nodes[1].Submit(
			`{"channel":"webhook","to":"https://later.invalid/","body":"b","send_at":"` + sendAt + `"}`)
		if status != http.StatusAccepted {
			t.Fatalf("submit: %d", status)
		}
		status, storedMessage := c.Nodes[1].Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=30")
		if status != http.StatusCreated {
			t.Fatalf("submit and wait: %d", status)
		}
		for _, nodeID := range []uint16{2, 3, 1, 2} {
			if status, text := c.Nodes[nodeID].Request("POST", "/v1/messages/"+scheduledResponse.ID+"/cancel",
				""); status != 200 || !strings.Contains(text, `"status":"canceled"`) {
				t.Errorf("cancel on node %d: %d %s, want 200 and canceled", nodeID, status, text)
			}
			if status, text := c.Nodes[nodeID].Request("POST", "/v1/messages/"+storedMessage.ID+"/cancel",
				""); status != 409 || !strings.Contains(text, `"not_cancelable"`) {
				t.Errorf("cancel a stored message on node %d: got %d %s, want 409", nodeID, status, text)
			}
		}
		for nodeID, n := range c.Nodes {
			if status, text := n.Request("GET", "/v1/messages/"+scheduledResponse.ID, ""); status != 200 ||
				!strings.Contains(text, `"status":"canceled"`) {
				t.Errorf("the message on node %d: %d %s, want it canceled", nodeID, status, text)
			}
		}
		c.Stop(1)
		path := "/v1/messages/" + scheduledResponse.ID + "/cancel"
		status, text := c.Nodes[2].Request("POST", path, "")
		if status != http.StatusOK {
			t.Errorf("cancel while the owning node is down: got %d %s, want 200", status, text)
		}
	})
}

// Every node lists and counts the messages of all nodes, even of one that is down.
func TestClusterListAndUsageCoverAllNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		var want []string
		for i := range uint16(12) {
			status, resp := c.Nodes[1+i%3].Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=30")
			if status != http.StatusCreated {
				t.Fatalf("submit: %d %+v", status, resp)
			}
			want = append(want, resp.ID)
		}
		slices.Sort(want) // within a millisecond, IDs from different nodes have no order
		slices.Reverse(want)
		c.Stop(c.Followers()[0])
		for nodeID, n := range c.Nodes {
			var got []string
			for cursor, hasMore := "", true; hasMore; {
				var page httpapi.Page[struct{ ID string }]
				must(t, "read the page", json.Unmarshal([]byte(n.MustGet("/v1/messages?limit=5"+cursor)), &page))
				for _, m := range page.Data {
					got = append(got, m.ID)
				}
				cursor, hasMore = "&cursor="+page.NextCursor, page.HasMore
			}
			var usage struct{ Total int }
			must(t, "read the usage", json.Unmarshal([]byte(n.MustGet("/v1/usage")), &usage))
			if !slices.Equal(got, want) || usage.Total != len(want) {
				t.Errorf("node %d counts %d messages and lists\n%v\nwant\n%v", nodeID, usage.Total, got, want)
			}
		}
	})
}

// After "Forebay-Replicas: 1", clients such as the outbox poller repeat their request until it gets
// 201. A load balancer may send the repeated request to any node.
func TestRetryWaitsUntilStoredOnAnyNode(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		const body = `{"channel":"archive","body":"b"}`
		for nodeID, n := range c.Nodes {
			key := fmt.Sprint("key-", nodeID)
			_, first := c.Nodes[1].Submit(body, "Idempotency-Key", key)
			status, retry := n.Submit(body, "Idempotency-Key", key, "Prefer", "wait=1")
			if status != http.StatusCreated {
				t.Errorf("node %d: got %d, want 201", nodeID, status)
			}
			// The retry can get a second ID, and reach the store before the first request does.
			if status := c.Nodes[1].GetMessage(retry.ID).Status; status != "stored" {
				t.Errorf("node %d responded while the message was %s", nodeID, status)
			}
			c.Nodes[1].WaitForStatus(first.ID, "stored")
		}
	})
}
