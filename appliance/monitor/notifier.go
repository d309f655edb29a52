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
	sendWithin   = 10 * time.Second
	sendDelay    = time.Second // longest wait after the first attempt; it doubles with each further one
	sendMaxDelay = 2 * time.Minute
)

// sender delivers notifications to one receiver, one after the other. If that hangs, nothing else
// has to wait.
type sender struct {
	client *http.Client
	format func() string // alerts.format
	logger *slog.Logger
	target func() string // the configured address; without one, nothing is sent
	send   func(ctx context.Context, target string, n Notification) error
	more   chan struct{} // tells that a notification waits; capacity 1

	mu      sync.Mutex     // guards waiting
	waiting []Notification // for each alert at most the last time that it fired, and its end
}

func newSender(logger *slog.Logger, way http.RoundTripper, target, format func() string) *sender {
	s := &sender{logger: logger, target: target, format: format, more: make(chan struct{}, 1),
		client: &http.Client{
			Transport: way,
			// An alert may name hosts and accounts, so it goes only to the configured URL.
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		}}
	s.send = s.post
	return s
}

// offer queues a notification. It replaces earlier ones of the same alert that still wait.
func (s *sender) offer(n Notification) {
	if s.target() == "" {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if n.Type == firing {
		s.waiting = slices.DeleteFunc(s.waiting, func(w Notification) bool {
			return w.Alert.Name == n.Alert.Name && w.Alert.Subject == n.Alert.Subject
		})
	}
	s.waiting = append(s.waiting, n)
	select {
	case s.more <- struct{}{}:
	default:
	}
}

func (s *sender) next() (n Notification, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.waiting) == 0 {
		return n, false
	}
	n, s.waiting = s.waiting[0], s.waiting[1:]
	return n, true
}

func (s *sender) run(ctx context.Context) {
	defer s.client.CloseIdleConnections()
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.more:
		}
		for n, ok := s.next(); ok && ctx.Err() == nil; n, ok = s.next() {
			s.deliver(ctx, n)
		}
	}
}

var errRefused = errors.New("the receiver refuses it") // other notifications may still be accepted

// deliver tries again until the receiver accepts or refuses the notification: the alert may be
// about the very reason why it cannot be reached.
func (s *sender) deliver(ctx context.Context, n Notification) {
	for delay := sendDelay; ; delay = min(2*delay, sendMaxDelay) {
		target := s.target()
		if target == "" {
			return
		}
		err := s.send(ctx, target, n)
		if err == nil || ctx.Err() != nil {
			return
		}
		refused := errors.Is(err, errRefused) || sink.OutcomeOf(sink.AsDeliveryError(err)) == sink.OutcomeRejected
		if 2*delay >= sendMaxDelay && (refused || delay < sendMaxDelay) { // once
			s.logger.Error("an alert cannot be delivered",
				"alert", n.Alert.Name, "type", n.Type, "error", err, "will_retry", !refused)
			if refused {
				return
			}
		}
		if retry.Wait(ctx, rand.N(delay)) != nil {
			return
		}
	}
}

func (s *sender) post(ctx context.Context, target string, n Notification) error {
	body, err := json.Marshal(n.as(s.format(), target))
	if err != nil {
		return fmt.Errorf("encode the alert: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, sendWithin)
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		return errors.New("make the request: the address is not valid") // err quotes the address, which may contain a secret
	}
	r.Header.Set("Content-Type", "application/json")
	r.Header.Set("User-Agent", "forebay/"+n.Version)
	resp, err := s.client.Do(r)
	if err != nil {
		if wrapped, ok := errors.AsType[*url.Error](err); ok {
			err = wrapped.Err // without the address
		}
		return fmt.Errorf("send the alert: %w", err)
	}
	defer resp.Body.Close()
	switch resp.StatusCode {
	case http.StatusBadRequest, http.StatusRequestEntityTooLarge, http.StatusUnprocessableEntity:
		return fmt.Errorf("send the alert: %w with %d", errRefused, resp.StatusCode)
	}
	if resp.StatusCode < 200 || resp.StatusCode > 299 {
		return fmt.Errorf("send the alert: the receiver answered %d", resp.StatusCode)
	}
	_, _ = io.CopyN(io.Discard, resp.Body, 4096) // so that the connection can be reused
	return nil
}

func (n *Notification) words() (title, do string) {
	title = fmt.Sprintf("Forebay, node %d: %s", n.Node, n.Alert.Summary)
	if n.Type == resolved {
		return "Over: " + title, "Nothing is left to do."
	}
	return title, n.Alert.WhatToDo
}

type object = map[string]any

// as returns the notification in the receiver's format (alerts.format). For PagerDuty, the address
// ends with the routing_key.
//
//	slack      https://docs.slack.dev/messaging/sending-messages-using-incoming-webhooks
//	teams      https://learn.microsoft.com/connectors/teams/#microsoft-teams-webhook
//	pagerduty  https://developer.pagerduty.com/docs/events-api-v2-overview
func (n Notification) as(format, address string) any {
	title, do := n.words()
	switch format {
	case "slack":
		return object{"text": strings.NewReplacer("&", "&amp;", "<", "&lt;", ">", "&gt;").Replace("*" + title + "*\n" + do)}
	case "teams":
		text := func(s, weight string) object {
			return object{"type": "TextBlock", "text": s, "weight": weight, "wrap": true}
		}
		card := object{"$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.4",
			"body": []object{text(title, "Bolder"), text(do, "Default")}}
		return object{"type": "message", "attachments": []object{
			{"contentType": "application/vnd.microsoft.card.adaptive", "content": card}}}
	case "pagerduty":
		_, key, _ := strings.Cut(address, "routing_key=")
		return object{"routing_key": key, "event_action": map[string]string{firing: "trigger", resolved: "resolve"}[n.Type],
			"dedup_key": fmt.Sprintf("forebay %d %s %s", n.Node, n.Alert.Name, n.Alert.Subject),
			"payload": object{"summary": title[:min(len(title), 1024)], "source": fmt.Sprintf("forebay node %d", n.Node),
				"severity": strings.Replace(n.Alert.Severity, "notice", "info", 1), "custom_details": object{"remediation": do}}}
	}
	return n
}
