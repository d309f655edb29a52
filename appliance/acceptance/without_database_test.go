package acceptance

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"testing"

	"forebay/appliance/appliancetest"
)

// TestClusterKeysWithoutADatabase: three nodes have a store each. A request that is repeated at
// another one gets the first answer, also in a batch, and another payload is refused. Of requests
// with one key that come to all at the same time, one is accepted. So nothing is sent twice.
func TestClusterKeysWithoutADatabase(t *testing.T) {
	simulate(t, func(t *testing.T) {
		hooks := appliancetest.NewWebhookReceiver(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks)
		message := map[string]any{"channel": "webhook", "to": hooks.URL + "/hook", "body": "b"}
		send := func(node uint16, key string, fields map[string]any) appliancetest.SubmitResult {
			return c.Nodes[node].Target().Send("", fields, http.Header{"Idempotency-Key": {key}})
		}
		sent := map[string]bool{}
		for _, nodes := range [][2]uint16{{1, 2}, {2, 1}, {3, 1}, {2, 3}} {
			key := rand.Text()
			first := send(nodes[0], key, message)
			again := send(nodes[1], key, message)
			sent[first.ID] = true
			same := again.ID == first.ID && again.Replayed && again.StatusCode == http.StatusAccepted
			if first.StatusCode != http.StatusAccepted || !same {
				t.Fatalf("at %v: %+v, and repeated %+v; want the same message", nodes, first, again)
			}
			other := send(nodes[1], key, map[string]any{"channel": "archive", "body": "other"})
			if other.StatusCode != http.StatusUnprocessableEntity || other.ProblemCode != "idempotency_mismatch" {
				t.Fatalf("at %v, with another payload: %+v", nodes, other)
			}
		}
		batch := func(node uint16, key string) string {
			_, text := c.Nodes[node].Request(http.MethodPost, "/v1/messages/batch", `{"channel":"archive","body":"b"}`+"\n",
				"Content-Type", "application/x-ndjson", "Idempotency-Key", key)
			var a appliancetest.ResponseBody
			must(t, "read "+text, json.Unmarshal([]byte(text), &a))
			return a.ID
		}
		key := rand.Text()
		if first, again := batch(1, key), batch(3, key); first == "" || again != first {
			t.Fatalf("a batch is accepted as %q, and repeated as %q", first, again)
		}

		ledger := appliancetest.NewLedger()
		targets := []appliancetest.Target{c.Nodes[1].Target(), c.Nodes[2].Target(), c.Nodes[3].Target()}
		for range 6 {
			for key, ids := range concurrently(ledger, rand.Text(), 10, 6, targets...) {
				if distinct := slices.Compact(slices.Sorted(slices.Values(ids))); len(distinct) != 1 {
					t.Fatalf("%s was accepted as %q, want one ID", key, distinct)
				}
			}
		}
		must(t, "the answers", checkOutcomes(ledger, "202", "409 in_progress"))
		for id := range sent {
			c.Nodes[1].WaitForStatus(id, "delivered")
		}
		if calls := len(hooks.Bodies("/hook")); calls != len(sent) {
			t.Errorf("the receiver got %d requests, want %d", calls, len(sent))
		}
	})
}

// TestClusterListsWithoutADatabase: each of three nodes lists the messages of all, page by page, and by
// what they have in common, and counts them for the usage. While one is away, the others say so.
func TestClusterListsWithoutADatabase(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		var all []string // the newest first
		turns := []uint16{1, 3, 3, 2, 1}
		for i := range 40 {
			node := c.Nodes[turns[i%len(turns)]]
			order := fmt.Sprintf(`{"channel":"archive","body":"b","client_ref":"%d"}`, i%2)
			status, a := node.Submit(order, "Prefer", "wait=30")
			if status != http.StatusCreated {
				t.Fatalf("submit: %d %+v", status, a)
			}
			all = append(all, a.ID)
		}
		slices.Sort(all) // within a millisecond, the IDs of two nodes do not say which came first
		slices.Reverse(all)
		type list struct {
			Data       []struct{ ID string }
			HasMore    bool     `json:"has_more"`
			NextCursor string   `json:"next_cursor"`
			Unanswered []uint16 `json:"unreachable_nodes"`
		}
		ask := func(n *appliancetest.Node, q url.Values, away ...uint16) (l list) {
			t.Helper()
			text := n.MustGet("/v1/messages?" + q.Encode())
			must(t, "read "+text, json.Unmarshal([]byte(text), &l))
			if !slices.Equal(l.Unanswered, away) {
				t.Fatalf("%s does not hear %v, want %v", n.URL, l.Unanswered, away)
			}
			return l
		}
		for number, n := range c.Nodes {
			for _, limit := range []string{"7", "100"} {
				var got []string
				for q := (url.Values{"limit": {limit}}); ; {
					page := ask(n, q)
					for _, m := range page.Data {
						got = append(got, m.ID)
					}
					if !page.HasMore {
						break
					}
					q.Set("cursor", page.NextCursor)
				}
				if !slices.Equal(got, all) {
					t.Errorf("node %d lists, in pages of %s:\n%v\nwant\n%v", number, limit, got, all)
				}
			}
			if found := ask(n, url.Values{"client_ref": {"1"}, "limit": {"100"}}); len(found.Data) != 20 {
				t.Errorf("node %d finds %d messages, want 20", number, len(found.Data))
			}
		}
		usage := func(n *appliancetest.Node) (status int, total int) {
			status, text := n.Request(http.MethodGet, "/v1/usage", "")
			var u struct{ Total int }
			must(t, "read "+text, json.Unmarshal([]byte(text), &u))
			return status, u.Total
		}
		for number, n := range c.Nodes {
			if status, total := usage(n); status != http.StatusOK || total != len(all) {
				t.Errorf("node %d counts %d messages: %d, want %d", number, total, status, len(all))
			}
		}
		gone := c.Followers()[0]
		c.Stop(gone)
		for number, n := range c.Nodes {
			if status, _ := usage(n); status != http.StatusServiceUnavailable {
				t.Errorf("without node %d, node %d answers %d for the usage", gone, number, status)
			}
			page := ask(n, url.Values{"limit": {"100"}}, gone)
			if n := len(page.Data); n == 0 || n == len(all) {
				t.Errorf("without node %d, node %d lists %d messages", gone, number, n)
			}
		}
	})
}
