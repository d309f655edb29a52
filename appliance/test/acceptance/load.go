package acceptance

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/wal/message"
)

// MakeSubmissions returns one submission for each body size. Every submission has the given
// priority. To get random priorities instead, pass message.NumPriorities or a greater value.
func MakeSubmissions(prefix string, seed uint64, sizes []int, priority int) []appliancetest.Submission {
	r := rand.New(rand.NewPCG(seed, 1))
	out := make([]appliancetest.Submission, len(sizes))
	for i, size := range sizes {
		p := message.Priority(priority)
		if priority >= message.NumPriorities {
			p = message.Priority(r.IntN(message.NumPriorities))
		}
		out[i] = appliancetest.Submission{
			ClientRef: fmt.Sprint(prefix, i), Priority: p, Body: appliancetest.RandomText(r, size),
		}
	}
	return out
}

// SendAll submits the messages over the given number of concurrent connections, and returns the
// results in the order of the submissions.
func SendAll(
	ledger *appliancetest.SubmissionLedger, target appliancetest.APITarget, submissions []appliancetest.Submission,
	connectionCount int,
) []appliancetest.SubmitResult {
	results := make([]appliancetest.SubmitResult, len(submissions))
	pendingIndexes := make(chan int)
	var clients sync.WaitGroup
	for range connectionCount {
		clients.Go(func() {
			for i := range pendingIndexes {
				results[i] = ledger.Submit(target, submissions[i])
			}
		})
	}
	for i := range submissions {
		pendingIndexes <- i
	}
	close(pendingIndexes)
	clients.Wait()
	return results
}

// SendCriticalMessages submits short critical messages one at a time until stop is closed, and
// records the results in the ledger.
func SendCriticalMessages(
	ledger *appliancetest.SubmissionLedger, target appliancetest.APITarget, clientRefPrefix string,
	stop <-chan struct{},
) {
	for i := 0; ; i++ {
		select {
		case <-stop:
			return
		case <-time.After(5 * time.Millisecond):
		}
		ledger.Submit(target, appliancetest.Submission{
			ClientRef: fmt.Sprint(clientRefPrefix, i), Priority: message.Critical, Body: "the house is on fire",
		})
	}
}

// CheckOutcomes returns an error if the ledger has recorded an outcome that is not in allowed.
func CheckOutcomes(ledger *appliancetest.SubmissionLedger, allowed ...string) error {
	for got, n := range ledger.OutcomeCounts() {
		isAllowed := false
		for _, outcome := range allowed {
			isAllowed = isAllowed || outcome == got
		}
		if !isAllowed {
			return fmt.Errorf("%d responses were %q, want only %q", n, got, allowed)
		}
	}
	return nil
}

// LoadSubmissionInterval is the pause between two messages on one connection. A virtual clock
// advances only while all goroutines are blocked, so without the pause it would stand still. With
// the real clock, the pause keeps the load from taking CPU time away from other tests.
const LoadSubmissionInterval = 40 * time.Millisecond

// RunLoadDuring submits messages while action runs, and returns after the last response.
func RunLoadDuring(
	ledger *appliancetest.SubmissionLedger, target appliancetest.APITarget, connections int, prefix string, seed uint64,
	action func(),
) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		ledger.RunLoad(ctx, target, connections, LoadSubmissionInterval, seed,
			appliancetest.MixedSubmissions(prefix, 2000))
	}()
	action()
	cancel()
	<-done
}
