package webhook

import "time"

// FailingReceiverBacklog summarizes the webhook messages on one node that are waiting because the
// last request to their receiver failed.
type FailingReceiverBacklog struct {
	MessageCount  int `json:"messages"`
	ReceiverCount int `json:"receivers"`
	// TopReceivers lists the ten receivers with the most waiting messages.
	TopReceivers []FailingReceiver `json:"top_receivers"`
}

// FailingReceiver is a webhook receiver whose most recent request failed. A receiver is one
// registered endpoint, one platform's callback URL, or one host. Other URLs are grouped by host.
type FailingReceiver struct {
	Name            string `json:"name"` // "webhook:", then ENDPOINT, HOST:PORT or platform:NAME
	Host            string `json:"host"`
	EndpointID      string `json:"endpoint,omitzero"`
	Account         string `json:"account,omitzero"` // the account that owns the endpoint
	PendingMessages int    `json:"messages"`         // number of messages waiting for the receiver
	// Since is when the current series of consecutive failures began, as seen by this process.
	Since time.Time `json:"since"`
	Cause string    `json:"cause"` // the last response, or the error if there was no response
}
