package client

import (
	"context"
	"errors"
	"time"
)

// Event is sent to every endpoint of the account that subscribes to its type.
type Event struct {
	Type string // such as "invoice.paid"
	Data any
	// Timestamp is when the event occurred. It is required with an IdempotencyKey, because a
	// repeated call must send the same payload. Otherwise it defaults to the current time.
	Timestamp      time.Time
	IdempotencyKey string
	Traceparent    string // see [Submission]
}

// Message returns the message that [Client.Publish] sends, for a batch, for the outbox table, or to
// set further fields. Its payload is {type, timestamp, data}, so the signature covers the event's
// type and time.
func (e Event) Message() (Submission, error) {
	if e.Timestamp.IsZero() {
		if e.IdempotencyKey != "" {
			return Submission{}, errors.New("an event with an idempotency key needs a timestamp " +
				"that is the same in every call; pass the time at which the event occurred")
		}
		e.Timestamp = time.Now()
	}

	payload := struct {
		Type      string `json:"type"`
		Timestamp string `json:"timestamp"`
		Data      any    `json:"data"`
	}{e.Type, e.Timestamp.UTC().Format("2006-01-02T15:04:05.000Z"), e.Data}
	return Submission{
		Channel: ChannelWebhook, Type: e.Type, Payload: payload, IdempotencyKey: e.IdempotencyKey,
		Traceparent: e.Traceparent,
	}, nil
}

// Publish submits an event, and returns when the event is durable.
func (c *Client) Publish(ctx context.Context, e Event) (SendResult, error) {
	m, err := e.Message()
	if err != nil {
		return SendResult{}, err
	}
	return c.Send(ctx, m)
}
