package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"forebay/httpapi/client"
	"forebay/wal/message"
)

// The event types of the examples.
const (
	helloEventType = "demo.hello"
	retryEventType = "demo.retry" // the receiver fails the first attempt
)

// devReceiverPath tells the built-in receiver's endpoint from the developer's own.
const devReceiverPath = "/built-in-receiver"

// devReceiver is the built-in webhook receiver of development mode. Like a customer's receiver, it
// is an endpoint and verifies signatures. It prints each request.
type devReceiver struct {
	terminal      *devTerminal
	currentSecret func(context.Context) (client.EndpointSecret, error)

	mu        sync.Mutex
	secret    string          // the last result of currentSecret
	failedIDs map[string]bool // the events whose retry is yet to come
}

// startDevReceiver registers the built-in receiver with api's account, and serves it until the
// process exits.
func startDevReceiver(ctx context.Context, terminal *devTerminal, api *client.Client) error {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	id, err := ensureDevEndpoint(ctx, api, "http://"+l.Addr().String()+devReceiverPath)
	if err != nil {
		l.Close()
		return err
	}
	server := &http.Server{ReadTimeout: time.Minute, Handler: &devReceiver{
		terminal: terminal, failedIDs: map[string]bool{},
		currentSecret: func(ctx context.Context) (client.EndpointSecret, error) {
			return api.EndpointSecret(ctx, id)
		},
	}}
	go func() { _ = server.Serve(l) }()
	return nil
}

// ensureDevEndpoint returns the ID of an enabled endpoint for all events at url. The port changes
// with each start. An earlier start's endpoint is reused, with its history and pending messages.
func ensureDevEndpoint(ctx context.Context, api *client.Client, url string) (string, error) {
	endpoints, err := api.Endpoints(ctx)
	if err != nil {
		return "", err
	}
	types := client.EndpointTypes{"*"}
	i := slices.IndexFunc(endpoints, func(e client.Endpoint) bool {
		return strings.HasSuffix(e.URL, devReceiverPath)
	})
	if i < 0 {
		e, err := api.CreateEndpoint(ctx,
			client.NewEndpoint{URL: url, Types: types, Description: "Built-in receiver"})
		return e.ID, err
	}
	e, err := api.UpdateEndpoint(ctx, endpoints[i].ID, client.EndpointChanges{URL: &url, Types: &types})
	if err == nil && e.State == client.EndpointStateDisabled {
		_, err = api.EnableEndpoint(ctx, e.ID)
	}
	return e.ID, err
}

func (d *devReceiver) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(io.LimitReader(r.Body, maxMessageBytes))
	if err == nil {
		err = d.verify(r, body)
	}
	eventType := r.Header.Get("forebay-event-type")
	status, result := http.StatusOK, "signature verified, responded 200"
	switch {
	case err != nil:
		status = http.StatusUnauthorized
		result = fmt.Sprintf("signature NOT verified (%v), responded 401", err)
	case eventType != retryEventType:
	case d.recordAttempt(r.Header.Get(standardwebhooks.HeaderWebhookID)):
		result += " to the retry"
	default:
		status = http.StatusInternalServerError
		result = "signature verified, responded 500 on purpose; Forebay will retry"
	}
	received := "webhook received: " + shorten(eventType+" "+string(body))
	d.terminal.printMessage(message.ChannelWebhook, received, result)
	w.WriteHeader(status)
}

// verify checks the request's signature. It reads the endpoint's secret only if the known one does
// not match, as after a rotation in the portal, because each read is an entry in the audit log.
func (d *devReceiver) verify(r *http.Request, body []byte) error {
	verifyWith := func(secret string) error {
		verifier, err := standardwebhooks.NewWebhook(secret)
		if err != nil {
			return err
		}
		return verifier.Verify(body, r.Header)
	}
	d.mu.Lock()
	known := d.secret
	d.mu.Unlock()
	if verifyWith(known) == nil {
		return nil
	}
	current, err := d.currentSecret(r.Context())
	if err != nil {
		return fmt.Errorf("read the endpoint's secret: %w", err)
	}
	d.mu.Lock()
	d.secret = current.Secret
	d.mu.Unlock()
	return verifyWith(current.Secret)
}

// recordAttempt forgets an event with its retry, so that a resend fails once too.
func (d *devReceiver) recordAttempt(eventID string) (isRetry bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.failedIDs[eventID] {
		delete(d.failedIDs, eventID)
		return true
	}
	d.failedIDs[eventID] = true
	return false
}
