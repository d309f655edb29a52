package simulation

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/test/testenv/sim"
)

// receiverFault is an injected failure: what a fake receiver does instead of accepting a message.
type receiverFault int32

const (
	faultNone receiverFault = iota
	faultServerError
	faultTooManyRequests
	faultNoResponse
	faultClosedConnection
)

// fakeExternalServices simulates the services outside the cluster: a healthy webhook receiver, a
// flaky webhook receiver and the WhatsApp provider.
type fakeExternalServices struct {
	healthyURL, flakyURL, providerURL string

	recorder                          *historyRecorder
	flakyEndpointFault, providerFault atomic.Int32 // the current failure mode of each service
}

func startReceiver(t *testing.T, recorder *historyRecorder) *fakeExternalServices {
	r := &fakeExternalServices{recorder: recorder}
	startServer := func(currentFault *atomic.Int32) string {
		return sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
			r.respond(w, req, receiverFault(currentFault.Load()))
		})).URL
	}
	r.healthyURL = strings.Replace(startServer(new(atomic.Int32)), "127.0.0.1", "steady.test", 1)
	r.flakyURL = strings.Replace(startServer(&r.flakyEndpointFault), "127.0.0.1", "unlucky.test", 1)
	r.providerURL = startServer(&r.providerFault)
	return r
}

func (r *fakeExternalServices) respond(w http.ResponseWriter, req *http.Request, f receiverFault) {
	var body struct {
		// CallbackData is set by the WhatsApp channel. It consists of the message ID, a dot and a
		// signature.
		CallbackData string `json:"biz_opaque_callback_data"`
	}
	_ = json.UnmarshalRead(req.Body, &body) // the body of a webhook need not be JSON
	id := req.Header.Get("webhook-id")
	if id == "" {
		id, _, _ = strings.Cut(body.CallbackData, ".")
	}

	r.recorder.update(func(h *runHistory) {
		if f == faultNone {
			h.deliveryTimesByID[id] = append(h.deliveryTimesByID[id], time.Now())
		} else {
			h.injectedFailureCount++
		}
	})

	switch f {
	case faultNone:
		fmt.Fprintf(w, `{"messages":[{"id":"wamid.%s"}]}`, id)
	case faultServerError:
		w.WriteHeader(http.StatusServiceUnavailable)
	case faultTooManyRequests:
		w.Header().Set("Retry-After", "5")
		w.WriteHeader(http.StatusTooManyRequests)
	case faultNoResponse:
		<-req.Context().Done()
	case faultClosedConnection:
		panic(http.ErrAbortHandler)
	}
}

// failWebhooksIntermittently makes the flaky receiver fail for about half of the time, until ctx
// ends.
func (r *fakeExternalServices) failWebhooksIntermittently(ctx context.Context, random *rand.Rand) {
	for ctx.Err() == nil {
		r.flakyEndpointFault.Store(int32(faultServerError) + random.Int32N(int32(faultClosedConnection)))
		sleep(ctx, randomDuration(random, 3*time.Second, 15*time.Second))
		r.flakyEndpointFault.Store(int32(faultNone))
		sleep(ctx, randomDuration(random, 3*time.Second, 15*time.Second))
	}
}

// injectProviderOutages makes the fake WhatsApp provider fail from time to time until ctx ends.
// Each outage lasts long enough to open the provider's circuit breaker.
func (r *fakeExternalServices) injectProviderOutages(ctx context.Context, random *rand.Rand) {
	for sleep(ctx, randomDuration(random, 10*time.Second, 3*time.Minute)) {
		r.providerFault.Store(int32(faultServerError))
		sleep(ctx, randomDuration(random, 5*time.Second, 30*time.Second))
		r.providerFault.Store(int32(faultNone))
	}
}
