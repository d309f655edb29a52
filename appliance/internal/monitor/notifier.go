package monitor

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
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
	notificationSendTimeout = 10 * time.Second
	// initialNotificationBackoff is the upper bound of the random delay before a notification's
	// first retry. The bound doubles with each retry.
	initialNotificationBackoff = time.Second
	maxNotificationBackoff     = 2 * time.Minute
)

// alertNotifier sends notifications to one receiver, in order, from its own goroutine. A receiver
// that hangs blocks neither the Monitor nor other notifiers.
type alertNotifier struct {
	client      *http.Client
	alertFormat func() string // returns the value of the setting alerts.format
	logger      *slog.Logger
	jitter      *retry.Jitter
	// currentNotificationTarget returns the URL or email address to notify. If it returns "",
	// nothing is sent.
	currentNotificationTarget func() string
	// send returns what the receiver has responded, for operators to read.
	send func(ctx context.Context, target string, n Notification) (response string, _ error)
	wake chan struct{} // signals that the queue is not empty; capacity 1

	mu      sync.Mutex     // guards the fields below
	queue   []Notification // at most one firing and one resolved notification per alert
	sending alertKey       // of the notification that has left the queue and is being sent
}

func newNotifier(cfg Config, transport http.RoundTripper, targetURL, alertFormat func() string) *alertNotifier {
	nf := &alertNotifier{logger: cfg.Logger, jitter: retry.NewJitter(cfg.Seed), currentNotificationTarget: targetURL,
		alertFormat: alertFormat, wake: make(chan struct{}, 1),
		client: &http.Client{
			Transport: transport,
			// Do not follow redirects: an alert may name hosts and accounts, so it must go only to
			// the configured URL.
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		}}
	nf.send = nf.post
	return nf
}

// enqueue queues a notification. A notification that an alert is firing replaces any queued
// notifications for the same alert.
func (nf *alertNotifier) enqueue(n Notification) {
	if nf.currentNotificationTarget() == "" {
		return
	}
	nf.mu.Lock()
	defer nf.mu.Unlock()
	if n.Type == eventTypeFiring {
		nf.queue = slices.DeleteFunc(nf.queue, func(queued Notification) bool {
			return queued.Alert.key() == n.Alert.key()
		})
	}
	nf.queue = append(nf.queue, n)
	select {
	case nf.wake <- struct{}{}:
	default:
	}
}

func (nf *alertNotifier) dequeue() (n Notification, ok bool) {
	nf.mu.Lock()
	defer nf.mu.Unlock()
	if len(nf.queue) == 0 {
		nf.sending = alertKey{}
		return n, false
	}
	n, nf.queue = nf.queue[0], nf.queue[1:]
	nf.sending = n.Alert.key()
	return n, true
}

// isPending reports whether a notification about the alert has yet to reach the receiver.
func (nf *alertNotifier) isPending(key alertKey) bool {
	nf.mu.Lock()
	defer nf.mu.Unlock()
	return nf.sending == key ||
		slices.ContainsFunc(nf.queue, func(n Notification) bool { return n.Alert.key() == key })
}

func (nf *alertNotifier) run(ctx context.Context) {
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

// errNotificationRejected means that the receiver rejected this particular notification. The
// receiver may still accept other notifications.
var errNotificationRejected = errors.New("rejected by the receiver")

// deliver sends a notification, and retries with backoff if sending fails.
//
// If the receiver is unreachable, the retries are unlimited. The alert may be about the very outage
// that cut off the receiver, so the notification must outlast that outage. If the receiver rejects
// the notification, the retries stop once the backoff has reached half of maxNotificationBackoff.
func (nf *alertNotifier) deliver(ctx context.Context, n Notification) {
	for delay := initialNotificationBackoff; ; delay = min(2*delay, maxNotificationBackoff) {
		target := nf.currentNotificationTarget()
		if target == "" {
			return
		}
		_, err := nf.send(ctx, target, n)
		if err == nil || ctx.Err() != nil {
			return
		}
		rejected := errors.Is(err, errNotificationRejected) ||
			sink.OutcomeOf(sink.AsDeliveryError(err)) == sink.OutcomePermanentFailure
		// Log each notification's failure only once, when delay first reaches half of
		// maxNotificationBackoff.
		if 2*delay >= maxNotificationBackoff && (rejected || delay < maxNotificationBackoff) {
			nf.logger.Error("failed to send alert notification",
				"alert", n.Alert.Name, "type", n.Type, "error", err, "will_retry", !rejected)
			if rejected {
				return
			}
		}
		if retry.Sleep(ctx, nf.jitter.Below(delay)) != nil {
			return
		}
	}
}

func (nf *alertNotifier) post(ctx context.Context, target string, n Notification) (string, error) {
	body, err := json.Marshal(n.payloadFor(nf.alertFormat(), target))
	if err != nil {
		return "", fmt.Errorf("encode notification: %w", err)
	}

	ctx, cancel := context.WithTimeout(ctx, notificationSendTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		// Do not wrap err: it quotes the URL, which may contain a secret.
		return "", errors.New("create request: invalid URL")
	}
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("User-Agent", "forebay/"+n.Version)

	resp, err := nf.client.Do(req)
	if err != nil {
		if urlErr, ok := errors.AsType[*url.Error](err); ok {
			err = urlErr.Err // strip the URL, which may contain a secret
		}
		return "", fmt.Errorf("send notification: %w", err)
	}
	defer resp.Body.Close()

	response := summarizeResponse(resp, req.URL)
	switch resp.StatusCode {
	case http.StatusBadRequest, http.StatusRequestEntityTooLarge, http.StatusUnprocessableEntity:
		return response, fmt.Errorf("send notification: %w with status %d",
			errNotificationRejected, resp.StatusCode)
	}
	if resp.StatusCode < 200 || resp.StatusCode > 299 {
		return response, fmt.Errorf("send notification: receiver responded with status %d",
			resp.StatusCode)
	}
	return response, nil
}

// summarizeResponse returns the status and the start of the body. An error page may quote the URL,
// so the parts of u that are long enough to be secrets are redacted.
func summarizeResponse(resp *http.Response, u *url.URL) string {
	const minSecretBytes = 6
	body, _ := io.ReadAll(io.LimitReader(resp.Body, 4096)) // the status decides
	password, _ := u.User.Password()
	query, _ := url.QueryUnescape(u.RawQuery)
	parts := strings.FieldsFunc(u.RequestURI()+u.Path+"?"+query,
		func(r rune) bool { return strings.ContainsRune("/?&=", r) })
	parts = slices.DeleteFunc(parts, func(part string) bool { return len(part) < minSecretBytes })
	return sink.SummarizeResponse(resp.Status+" "+string(body), append(parts, password)...)
}

func (n *Notification) titleAndRemediation() (title, remediation string) {
	title = fmt.Sprintf("Forebay, node %d: %s", n.Node, n.Alert.Summary)
	if n.Silenced {
		return "Silenced: " + title, "The alert was added to alerts.silenced."
	}
	if n.Type == eventTypeResolved {
		return "Resolved: " + title, "No action is needed."
	}
	return title, n.Alert.Remediation
}

type jsonObject = map[string]any

// payloadFor returns the request body for the notification in the given format (alerts.format). For
// PagerDuty, webhookURL must end with the routing_key parameter. The formats are documented at:
//
//	slack      https://docs.slack.dev/messaging/sending-messages-using-incoming-webhooks
//	teams      https://learn.microsoft.com/connectors/teams/#microsoft-teams-webhook
//	pagerduty  https://developer.pagerduty.com/docs/events-api-v2-overview
func (n Notification) payloadFor(format, webhookURL string) any {
	title, remediation := n.titleAndRemediation()
	switch format {
	case "slack":
		return jsonObject{
			"text": strings.NewReplacer("&", "&amp;", "<", "&lt;", ">", "&gt;").
				Replace("*" + title + "*\n" + remediation),
		}
	case "teams":
		text := func(s, weight string) jsonObject {
			return jsonObject{"type": "TextBlock", "text": s, "weight": weight, "wrap": true}
		}
		card := jsonObject{"$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard",
			"version": "1.4",
			"body":    []jsonObject{text(title, "Bolder"), text(remediation, "Default")}}
		return jsonObject{"type": "message", "attachments": []jsonObject{
			{"contentType": "application/vnd.microsoft.card.adaptive", "content": card}}}
	case "pagerduty":
		_, key, _ := strings.Cut(webhookURL, "routing_key=")
		return jsonObject{"routing_key": key,
			"event_action": map[string]string{
				eventTypeFiring: "trigger", eventTypeResolved: "resolve"}[n.Type],
			// Without the node, so that a second node's notification joins the same incident.
			"dedup_key": fmt.Sprintf("forebay %s %s", n.Alert.Name, n.Alert.Subject),
			"payload": jsonObject{"summary": title[:min(len(title), 1024)],
				"source":   fmt.Sprintf("forebay node %d", n.Node),
				"severity": n.Alert.Severity, "custom_details": jsonObject{"remediation": remediation}}}
	}
	return n
}
