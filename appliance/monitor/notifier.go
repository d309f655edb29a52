package monitor

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/sink"
	"forebay/sink/retry"
)

const (
	sendTimeout        = 10 * time.Second
	initialSendBackoff = time.Second // longest wait after the first attempt; it doubles with each further one
	maxSendBackoff     = 2 * time.Minute
)

// notifier delivers notifications to one receiver, one after the other. If that hangs, nothing else
// has to wait.
type notifier struct {
	client *http.Client
	format func() string // alerts.format
	logger *slog.Logger
	target func() string // the configured address; without one, nothing is sent
	send   func(ctx context.Context, target string, n Notification) error
	wake   chan struct{} // tells that a notification waits; capacity 1

	mu    sync.Mutex     // guards waiting
	queue []Notification // for each alert at most the last time that it fired, and its end
}

func newNotifier(logger *slog.Logger, transport http.RoundTripper, target, format func() string) *notifier {
	nf := &notifier{logger: logger, target: target, format: format, wake: make(chan struct{}, 1),
		client: &http.Client{
			Transport: transport,
			// An alert may name hosts and accounts, so it goes only to the configured URL.
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		}}
	nf.send = nf.post
	return nf
}

// enqueue queues a notification. It replaces earlier ones of the same alert that still wait.
func (nf *notifier) enqueue(n Notification) {
	if nf.target() == "" {
		return
	}
	nf.mu.Lock()
	defer nf.mu.Unlock()
	if n.Type == typeFiring {
		nf.queue = slices.DeleteFunc(nf.queue, func(queued Notification) bool {
			return queued.Alert.Name == n.Alert.Name && queued.Alert.Subject == n.Alert.Subject
		})
	}
	nf.queue = append(nf.queue, n)
	select {
	case nf.wake <- struct{}{}:
	default:
	}
}

func (nf *notifier) dequeue() (n Notification, ok bool) {
	nf.mu.Lock()
	defer nf.mu.Unlock()
	if len(nf.queue) == 0 {
		return n, false
	}
	n, nf.queue = nf.queue[0], nf.queue[1:]
	return n, true
}

func (nf *notifier) run(ctx context.Context) {
	defer nf.client.CloseIdleConnections()
	for {
		select {
		case <-ctx.Done():
			return
		case <-nf.wake:
		}
		for n, ok := nf.dequeue(); ok && ctx.Err() == nil; n, ok = nf.dequeue() {
			nf.deliver(ctx, n)
		}
	}
}

var errRejected = errors.New("the receiver refuses it") // other notifications may still be accepted

// deliver tries again until the receiver accepts or refuses the notification: the alert may be
// about the very reason why it cannot be reached.
func (nf *notifier) deliver(ctx context.Context, n Notification) {
	for delay := initialSendBackoff; ; delay = min(2*delay, maxSendBackoff) {
		target := nf.target()
		if target == "" {
			return
		}
		err := nf.send(ctx, target, n)
		if err == nil || ctx.Err() != nil {
			return
		}
		rejected := errors.Is(err, errRejected) || sink.OutcomeOf(sink.AsDeliveryError(err)) == sink.OutcomePermanentFailure
		if 2*delay >= maxSendBackoff && (rejected || delay < maxSendBackoff) { // once
			nf.logger.Error("an alert cannot be delivered",
				"alert", n.Alert.Name, "type", n.Type, "error", err, "will_retry", !rejected)
			if rejected {
				return
			}
		}
		if retry.Wait(ctx, rand.N(delay)) != nil {
			return
		}
	}
}

func (nf *notifier) post(ctx context.Context, target string, n Notification) error {
	body, err := json.Marshal(n.payloadFor(nf.format(), target))
	if err != nil {
		return fmt.Errorf("encode the alert: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, sendTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		return errors.New("make the request: the address is not valid") // err quotes the address, which may contain a secret
	}
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("User-Agent", "forebay/"+n.Version)
	resp, err := nf.client.Do(req)
	if err != nil {
		if urlErr, ok := errors.AsType[*url.Error](err); ok {
			err = urlErr.Err // without the address
		}
		return fmt.Errorf("send the alert: %w", err)
	}
	defer resp.Body.Close()
	switch resp.StatusCode {
	case http.StatusBadRequest, http.StatusRequestEntityTooLarge, http.StatusUnprocessableEntity:
		return fmt.Errorf("send the alert: %w with %d", errRejected, resp.StatusCode)
	}
	if resp.StatusCode < 200 || resp.StatusCode > 299 {
		return fmt.Errorf("send the alert: the receiver answered %d", resp.StatusCode)
	}
	_, _ = io.CopyN(io.Discard, resp.Body, 4096) // so that the connection can be reused
	return nil
}

func (n *Notification) titleAndAction() (title, action string) {
	title = fmt.Sprintf("Forebay, node %d: %s", n.Node, n.Alert.Summary)
	if n.Type == typeResolved {
		return "Over: " + title, "Nothing is left to do."
	}
	return title, n.Alert.WhatToDo
}

type jsonObject = map[string]any

// payloadFor returns the notification in the receiver's format (alerts.format). For PagerDuty, the address
// ends with the routing_key.
//
//	slack      https://docs.slack.dev/messaging/sending-messages-using-incoming-webhooks
//	teams      https://learn.microsoft.com/connectors/teams/#microsoft-teams-webhook
//	pagerduty  https://developer.pagerduty.com/docs/events-api-v2-overview
func (n Notification) payloadFor(format, webhookURL string) any {
	title, action := n.titleAndAction()
	switch format {
	case "slack":
		return jsonObject{"text": strings.NewReplacer("&", "&amp;", "<", "&lt;", ">", "&gt;").Replace("*" + title + "*\n" + action)}
	case "teams":
		text := func(s, weight string) jsonObject {
			return jsonObject{"type": "TextBlock", "text": s, "weight": weight, "wrap": true}
		}
		card := jsonObject{"$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.4",
			"body": []jsonObject{text(title, "Bolder"), text(action, "Default")}}
		return jsonObject{"type": "message", "attachments": []jsonObject{
			{"contentType": "application/vnd.microsoft.card.adaptive", "content": card}}}
	case "pagerduty":
		_, key, _ := strings.Cut(webhookURL, "routing_key=")
		return jsonObject{"routing_key": key, "event_action": map[string]string{typeFiring: "trigger", typeResolved: "resolve"}[n.Type],
			"dedup_key": fmt.Sprintf("forebay %d %s %s", n.Node, n.Alert.Name, n.Alert.Subject),
			"payload": jsonObject{"summary": title[:min(len(title), 1024)], "source": fmt.Sprintf("forebay node %d", n.Node),
				"severity": strings.Replace(n.Alert.Severity, "notice", "info", 1), "custom_details": jsonObject{"remediation": action}}}
	}
	return n
}
