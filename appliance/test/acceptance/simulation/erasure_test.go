package simulation

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
)

// This file checks that nothing about a recipient is stored or sent after a successful erasure.

const (
	erasureInterval = 7 * time.Second
	// erasedNamePrefix starts the part of an address that is unique to a recipient who is erased.
	erasedNamePrefix = "erased-person-"
)

// erasureRecord is a recipient whose erasure has succeeded.
type erasureRecord struct {
	name     string // occurs in the recipient's address, and so in each callback
	erasedAt time.Time
}

// receivedRequest is a webhook or callback about a recipient of the erasure client.
type receivedRequest struct {
	at   time.Time
	text string // the path and the body
}

// runErasureClient submits a message to one new recipient after another, until ctx ends. It resends
// the message's callbacks and immediately erases the recipient through another node.
func (c *testCluster) runErasureClient(ctx context.Context) {
	receiver := sim.NewServer(c.t, http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		body, _ := io.ReadAll(req.Body)
		request := receivedRequest{time.Now(), req.URL.Path + " " + string(body)}
		c.recorder.update(func(h *runHistory) { h.requestsAboutErased = append(h.requestsAboutErased, request) })
	}))
	url, httpClient := strings.Replace(receiver.URL, "127.0.0.1", "erasure.test", 1), sim.Client(c.t)

	var running sync.WaitGroup
	defer running.Wait()
	for number := 0; sleep(ctx, erasureInterval); number++ {
		running.Go(func() {
			r := erasureRecord{name: fmt.Sprint(erasedNamePrefix, number, "-x")}
			node, to := allNodes[number%len(allNodes)], url+"/"+r.name
			target := c.target(httpClient, withinLimitAccount, node)
			id := target.Send("",
				map[string]any{"channel": "webhook", "to": to, "body": "b", "callback_url": url}, nil).ID
			if id == "" || !sleep(ctx, time.Second) {
				return
			}

			var callbacks []string
			_ = c.callAdmin(ctx, node, func(ctx context.Context, admin appliancetest.Admin) (err error) {
				callbacks, err = admin.MessageIDs(ctx, appliancetest.MessageQuery{ClientRef: id})
				return err // without callbacks, the erasure is still tested
			})
			// The drain waits for a batch to fill, so the later resends are still in the WAL when
			// the erasure starts.
			for _, callback := range callbacks {
				target.Send("/"+callback+"/resend", map[string]any{}, nil)
			}

			erase := func(ctx context.Context, admin appliancetest.Admin) error {
				_, err := admin.Erase(ctx, erasure.DataSubject{To: to})
				return err
			}
			// The last attempt follows the end of the workload, when the cluster is healthy. A run
			// can have too little time after its fault for an attempt at the usual interval.
			for isLast := false; ; isLast = !sleep(ctx, erasureInterval) {
				if node = nextNode(node); c.callAdmin(context.WithoutCancel(ctx), node, erase) == nil {
					break
				}
				if isLast {
					return
				}
			}

			r.erasedAt = time.Now()
			c.recorder.update(func(h *runHistory) { h.erasures = append(h.erasures, r) })
		})
	}
}

func (c *testCluster) callAdmin(
	ctx context.Context, node uint16, call func(context.Context, appliancetest.Admin) error,
) error {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	admin := appliancetest.NewAdmin(c.configs[node].HTTP.AdminSocket)
	admin.Dial = c.network.Host(sim.ClientHost).DialContext
	defer admin.Close()
	return call(ctx, admin)
}

// checkErasures checks that an erased recipient is in no row of the database and in no later
// request.
func (h *runHistory) checkErasures() (v violations) {
	if len(h.erasures) == 0 {
		v.add("erasure was not tested: no erasure succeeded")
	}
	for _, r := range h.erasures {
		for _, row := range h.rowsAboutErased {
			if strings.Contains(row, r.name) {
				v.add("%s is in the database after its erasure at %v: %s", r.name, r.erasedAt, row)
			}
		}
		for _, request := range h.requestsAboutErased {
			if request.at.After(r.erasedAt) && strings.Contains(request.text, r.name) {
				v.add("%s was sent after its erasure at %v: %v", r.name, r.erasedAt, request)
			}
		}
	}
	return v
}

var controlErasure = erasureRecord{name: "control", erasedAt: sim.StartTime}

func falsifyErasedRows(h *runHistory) {
	h.erasures, h.rowsAboutErased = []erasureRecord{controlErasure}, []string{controlErasure.name}
}

func falsifyErasedRequests(h *runHistory) {
	h.erasures = []erasureRecord{controlErasure}
	h.requestsAboutErased = []receivedRequest{{sim.StartTime.Add(time.Second), controlErasure.name}}
}
