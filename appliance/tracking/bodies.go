package tracking

import (
	"time"

	"forebay/wal/message"
)

// This file has the bodies and answers of the operations on messages.

type CancelAccountResponse struct {
	Canceled int `json:"canceled"` // number of messages
}

// What can happen to the waiting messages of an account that is deleted: DELETE
// /accounts/ID?waiting=
const (
	WaitingCancel = "cancel"
	WaitingSend   = "send"
)

const MaxResendBatch = 1000 // messages in one ResendRequest

type MessageContent struct {
	Subject string `json:"subject,omitzero"`
	Body    string `json:"body,omitzero"`
	HTML    string `json:"html,omitzero"`
	*message.Parts
}

// DataSubject is the body of POST /erasures and /exports. It selects messages in one of two ways.
type DataSubject struct {
	To      string `json:"to,omitzero"`      // by the address that they went to
	Account string `json:"account,omitzero"` // by the account that has sent them
}

type ErasureResponse struct {
	Erased int `json:"erased"` // messages
	// Backups were made since the oldest message was accepted, as far as the nodes know.
	Backups   []time.Time `json:"backups"`
	NextSteps string      `json:"next_step"`
}

type ExportedMessage struct {
	Message any            `json:"message"`
	Content MessageContent `json:"content"`
}

// ResendRequest is the body of POST /messages/requeue. As long as idempotency keys are kept, each
// message is requeued only once.
type ResendRequest struct {
	IDs      []message.ID `json:"ids"`               // 1 to MaxResendBatch
	Priority string       `json:"priority,omitzero"` // of the new messages; low
	DryRun   bool         `json:"dry_run,omitzero"`  // only check which messages can be requeued
}

type ResendResponse struct {
	Matched       int               `json:"matched"`        // number of messages that are not refused
	Resent        int               `json:"resent"`         // number of those that were requeued now
	AlreadyResent int               `json:"already_resent"` // number of those that had been requeued before
	Rejected      []ResendRejection `json:"rejected,omitzero"`
}

type ResendRejection struct {
	ID   message.ID `json:"id"`
	Code string     `json:"code"` // not_found, not_resendable
}
