package simulation

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
)

// This file checks that a cancellation never claims more than is known.

const (
	cancelClientInterval = 2 * time.Second
	// slowResponseDelay is the time in which each node gets two messages from the cancel client.
	// The receiver takes at least one of them, so every node has a request in flight when it is
	// killed.
	slowResponseDelay = 6 * cancelClientInterval
	cancelRetryDelay  = 5 * time.Second
)

// cancellationRecord is a message that the cancel client has submitted.
type cancellationRecord struct {
	id         string
	arrived    bool      // the receiver has taken the message
	canceledAt time.Time // when a cancellation got a 200; zero if none did
	maybeSent  bool      // according to that response
}

// runCancelClient submits webhooks to a slow receiver and tries to cancel them, until ctx ends. The
// receiver takes three of four messages at their first attempt. It rejects all other requests, so a
// message whose outcome was lost stays pending and can be canceled.
func (c *testCluster) runCancelClient(ctx context.Context) {
	receiver := sim.NewServer(c.t, http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		isTaken := false
		c.recorder.update(func(h *runHistory) {
			var number int
			_, err := fmt.Sscanf(req.URL.Path, "/%d", &number)
			isTaken = err == nil && number%4 != 3 && !h.cancellations[number].arrived
			h.cancellations[number].arrived = h.cancellations[number].arrived || isTaken
		})

		if isTaken {
			sleep(req.Context(), slowResponseDelay)
			return
		}
		w.Header().Set("Retry-After", "3600")
		w.WriteHeader(http.StatusServiceUnavailable)
	}))
	url := strings.Replace(receiver.URL, "127.0.0.1", "slow.test", 1)

	httpClient, random := sim.Client(c.t), rand.New(rand.NewPCG(c.seed, 4))
	var running sync.WaitGroup
	defer running.Wait()
	for number := 0; number == 0 || sleep(ctx, cancelClientInterval); number++ {
		c.recorder.update(func(h *runHistory) { h.cancellations = append(h.cancellations, cancellationRecord{}) })
		firstDelay := randomDuration(random, 0, slowResponseDelay)
		running.Go(func() {
			node := allNodes[number%len(allNodes)]
			// Each URL has its own concurrency limit, so no message waits for another one.
			fields := map[string]any{"channel": "webhook", "to": fmt.Sprint(url, "/", number), "body": "b"}
			id := c.target(httpClient, failingReceiverAccount, node).Send("", fields, nil).ID

			for delay := firstDelay; id != "" && sleep(ctx, delay); delay = cancelRetryDelay {
				node = nextNode(node)
				if c.tryCancel(c.target(httpClient, failingReceiverAccount, node), id, number) {
					return
				}
			}
		})
	}
}

func (c *testCluster) target(client *http.Client, account string, node uint16) appliancetest.APITarget {
	return appliancetest.APITarget{URL: "http://" + apiAddress(node), APIKey: c.apiKeys[account], Client: client}
}

// tryCancel makes one attempt to cancel a message, and reports whether the message is finished.
func (c *testCluster) tryCancel(target appliancetest.APITarget, id string, number int) bool {
	ctx, cancel := context.WithTimeout(c.t.Context(), 10*time.Second)
	defer cancel()
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, target.URL+"/v1/messages/"+id+"/cancel", nil)
	req.Header.Set("Authorization", "Bearer "+target.APIKey)
	resp, err := target.Client.Do(req)
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	var view struct {
		Final     bool `json:"final"`
		MaybeSent bool `json:"maybe_sent"`
	}
	switch {
	case resp.StatusCode == http.StatusConflict:
		_, _ = target.Get("/v1/messages/"+id, &view) // after an error, the cancellation is retried
		return view.Final
	case resp.StatusCode != http.StatusOK || json.UnmarshalRead(resp.Body, &view) != nil:
		return false
	}
	c.recorder.update(func(h *runHistory) {
		r := &h.cancellations[number]
		r.id, r.canceledAt, r.maybeSent = id, time.Now(), view.MaybeSent
	})
	return true
}

// checkCancellations checks that the receiver has taken no message that was canceled without
// maybe_sent.
func (h *runHistory) checkCancellations() (v violations) {
	isCertain := func(r cancellationRecord) bool { return !r.canceledAt.IsZero() && !r.maybeSent }
	if !slices.ContainsFunc(h.cancellations, isCertain) {
		v.add("cancellation was not tested: no message was canceled without maybe_sent")
	}
	for _, r := range h.cancellations {
		if isCertain(r) && r.arrived {
			v.add("%s arrived, but was canceled without maybe_sent at %v", r.id, r.canceledAt)
		}
	}
	return v
}

// cancellationSummary says how well a run has tested cancellation.
func (h *runHistory) cancellationSummary() string {
	var arrived, canceled, canceledAfterArrival int
	for _, r := range h.cancellations {
		switch isCanceled := !r.canceledAt.IsZero(); {
		case r.arrived && isCanceled:
			canceledAfterArrival++
		case r.arrived:
			arrived++
		case isCanceled:
			canceled++
		}
	}
	return fmt.Sprintf("cancel client: %d only arrived, %d only canceled, %d both",
		arrived, canceled, canceledAfterArrival)
}

func falsifyCancellation(h *runHistory) {
	h.cancellations = []cancellationRecord{{id: "control", arrived: true, canceledAt: sim.StartTime}}
}
