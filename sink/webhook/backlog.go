package webhook

import "time"

// BlockedBacklog are the webhooks of a node that wait for receivers whose last call has failed.
type BlockedBacklog struct {
	Messages     int               `json:"messages"`
	Receivers    int               `json:"receivers"`
	TopReceivers []FailingReceiver `json:"top_receivers"` // the receivers for which the most wait, at most ten
}

// FailingReceiver is an endpoint, or a host with all addresses on it that are no endpoints.
type FailingReceiver struct {
	Name     string `json:"name"` // webhook:ENDPOINT or webhook:HOST:PORT
	Host     string `json:"host"`
	Endpoint string `json:"endpoint,omitzero"`
	Account  string `json:"account,omitzero"` // of the endpoint
	Messages int    `json:"messages"`         // that wait for it
	// Since is when it began to fail, as far as this process knows.
	Since time.Time `json:"since"`
	Cause string    `json:"cause"` // its last answer, or why there was none
}
