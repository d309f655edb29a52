package simulation

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"sync"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
)

// The accounts of the workload.
const (
	withinLimitAccount     = "steady"  // stays well within its plan, and has a healthy receiver
	overLimitAccount       = "greedy"  // sends more than its plan allows
	failingReceiverAccount = "unlucky" // an account whose webhook receiver keeps failing
)

// These are the limits of the default plan "basic", which the account named greedy uses.
const (
	overLimitAccountRate  = 100 // messages per minute
	overLimitAccountBurst = 20
)

// messageKind is a type of message that one of the accounts sends.
type messageKind string

const (
	kindWebhook         messageKind = "webhook"
	kindEvent           messageKind = "event"
	kindCritical        messageKind = "critical webhook"
	kindDelayedCritical messageKind = "delayed critical webhook" // see criticalSendDelay
	kindWhatsApp        messageKind = "WhatsApp message"         // Forebay must not retry it after an unknown outcome
	// The workload cancels each kindScheduledWebhook message long before the message is due.
	kindScheduledWebhook         messageKind = "scheduled webhook"
	kindFromOverLimitAccount     messageKind = "message of the greedy account"
	kindWebhookToFailingReceiver messageKind = "webhook to a failing receiver"
)

func (k messageKind) isCritical() bool { return k == kindCritical || k == kindDelayedCritical }

// workloadClient submits messages of one kind, and rotates through the nodes.
type workloadClient struct {
	kind          messageKind
	account       string
	sendInterval  time.Duration
	messageFields func(number int) map[string]any
}

func (c *testCluster) clients() []workloadClient {
	webhook := func(url string) map[string]any {
		return map[string]any{"channel": "webhook", "to": url, "body": "b"}
	}
	return []workloadClient{
		{kindWebhook, withinLimitAccount, time.Second, func(int) map[string]any {
			return webhook(c.receiver.healthyURL)
		}},
		{kindEvent, withinLimitAccount, 2 * time.Second, func(orderNumber int) map[string]any {
			return map[string]any{
				"channel": "webhook", "type": "order.paid", "payload": map[string]int{"order": orderNumber},
			}
		}},
		{kindWhatsApp, withinLimitAccount, 2 * time.Second, func(orderNumber int) map[string]any {
			return map[string]any{"channel": "whatsapp", "to": fmt.Sprintf("+491511%07d", orderNumber), "body": "b"}
		}},
		{kindScheduledWebhook, withinLimitAccount, 3 * time.Second, func(int) map[string]any {
			fields := webhook(c.receiver.healthyURL)
			fields["send_at"] = time.Now().Add(12 * time.Hour)
			return fields
		}},
		{kindFromOverLimitAccount, overLimitAccount, 200 * time.Millisecond, func(int) map[string]any {
			return map[string]any{"channel": "archive", "body": "b"}
		}},
		{kindWebhookToFailingReceiver, failingReceiverAccount, 2 * time.Second, func(int) map[string]any {
			return webhook(c.receiver.flakyURL)
		}},
		{kindCritical, withinLimitAccount, 1300 * time.Millisecond, func(int) map[string]any {
			fields := webhook(c.receiver.healthyURL)
			fields["priority"] = "critical"
			return fields
		}},
		{kindDelayedCritical, withinLimitAccount, 1100 * time.Millisecond, func(int) map[string]any {
			fields := webhook(c.receiver.healthyURL)
			fields["priority"], fields["send_at"] = "critical", time.Now().Add(criticalSendDelay)
			return fields
		}},
	}
}

// startWorkload starts three activities: clients that submit messages, an operator who changes
// accounts, and injected failures of the webhook receivers. The returned function stops all three
// and waits for the requests in flight.
func (c *testCluster) startWorkload() (stop func()) {
	ctx, cancel := context.WithCancel(c.t.Context())
	var running sync.WaitGroup

	httpClient := sim.Client(c.t)
	for i, cl := range c.clients() {
		random := rand.New(rand.NewPCG(c.seed, uint64(10+i)))
		running.Go(func() {
			// Each request has its own goroutine, so a slow node does not reduce the load on the
			// other nodes.
			for number := 0; sleep(ctx, cl.sendInterval); number++ {
				node, cancelDelay := allNodes[number%3], time.Duration(random.Int64N(int64(2*time.Second)))
				running.Go(func() { c.submit(httpClient, cl, number, node, cancelDelay) })
			}
		})
	}

	running.Go(func() {
		for node := uint16(1); sleep(ctx, 2*time.Second); node = nextNode(node) {
			admin := appliancetest.NewAdmin(c.configs[node].HTTP.AdminSocket)
			admin.Dial = c.network.Host(sim.ClientHost).DialContext
			c.accounts.makeRandomChange(ctx, admin)
			admin.Close()
		}
	})

	running.Go(func() { c.receiver.failWebhooksIntermittently(ctx, rand.New(rand.NewPCG(c.seed, 1))) })
	running.Go(func() { c.receiver.injectProviderOutages(ctx, rand.New(rand.NewPCG(c.seed, 2))) })
	running.Go(func() { c.runCancelClient(ctx) })
	running.Go(func() { c.runErasureClient(ctx) })

	stop = func() {
		cancel()
		running.Wait()
	}
	c.t.Cleanup(stop)
	return stop
}

// submit sends one message and records the response. If the message is scheduled for later, submit
// waits for cancelDelay and then cancels the message through a different node.
func (c *testCluster) submit(
	httpClient *http.Client, cl workloadClient, messageNumber int, node uint16, cancelDelay time.Duration,
) {
	targetForNode := func(node uint16) appliancetest.APITarget {
		return appliancetest.APITarget{
			URL: "http://" + apiAddress(node), APIKey: c.apiKeys[cl.account], Client: httpClient,
		}
	}
	r := submissionRecord{kind: cl.kind, account: cl.account, node: node, sentAt: time.Now()}
	r.clientRef = fmt.Sprint(cl.kind, " ", messageNumber)
	fields := cl.messageFields(messageNumber)
	fields["client_ref"] = r.clientRef
	r.sendAt, _ = fields["send_at"].(time.Time)
	response := targetForNode(node).Send("", fields, nil)
	r.respondedAt, r.status, r.code = time.Now(), response.StatusCode, response.ProblemCode
	r.id, r.unreplicated = response.ID, response.Unreplicated
	if cl.kind == kindScheduledWebhook && r.accepted() {
		time.Sleep(cancelDelay)
		r.canceled = targetForNode(nextNode(node)).Send("/"+r.id+"/cancel", nil, nil).StatusCode/100 == 2
	}
	c.recorder.update(func(h *runHistory) { h.requests = append(h.requests, r) })
}

// sleep waits for d and returns true. If ctx ends first, sleep returns false early.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}

// randomDuration returns a random duration in [minDuration, maxDuration).
func randomDuration(random *rand.Rand, minDuration, maxDuration time.Duration) time.Duration {
	return minDuration + time.Duration(random.Int64N(int64(maxDuration-minDuration)))
}

// pick returns a random item.
func pick[T any](random *rand.Rand, items []T) T { return items[random.IntN(len(items))] }

// chance returns true with the given probability.
func chance(random *rand.Rand, probability float64) bool { return random.Float64() < probability }

// subset returns each of the items with the given probability.
func subset[T any](random *rand.Rand, items []T, probability float64) (chosen []T) {
	for _, item := range items {
		if chance(random, probability) {
			chosen = append(chosen, item)
		}
	}
	return chosen
}
