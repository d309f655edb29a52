package tracking

import (
	"time"

	"forebay/httpapi/admin"
	"forebay/wal/message"
)

// This file has the request and response bodies of the admin operations on messages.

// CancelAccountMessagesResponse is the response of POST /accounts/ID/cancel.
type CancelAccountMessagesResponse = message.CancelCounts

// Values of the query parameter "waiting" in DELETE /accounts/ID. That parameter selects whether
// the account's pending messages are canceled or delivered.
const (
	PendingActionCancel = "cancel"
	PendingActionSend   = "send"
)

// MaxResendBatch is the maximum number of messages in one ResendRequest.
const MaxResendBatch = 1000

// DataSubject is the body of POST /erasures and POST /exports. It selects the messages of a person
// or an account. Exactly one field must be set.
type DataSubject struct {
	To      string `json:"to,omitzero"`      // the recipient's address
	Account string `json:"account,omitzero"` // the account that submitted the messages
}

// ErasureResponse is the response of POST /erasures.
type ErasureResponse struct {
	Erased int `json:"erased"` // the number of messages that were erased
	// AffectedBackupTimes lists the times of the known backups that may still contain erased
	// messages. These are the backups taken after the oldest erased message was accepted.
	AffectedBackupTimes []time.Time `json:"backups"`
	NextSteps           string      `json:"next_step"`

	foundAny bool // whether any record was erased; unlike Erased, this includes callbacks
}

// ExportedMessage is one line of the NDJSON response of POST /exports.
type ExportedMessage struct {
	Message any                  `json:"message"`
	Content admin.MessageContent `json:"content"`
}

// ResendRequest is the body of POST /messages/resend. Repeating the request is safe. An
// unsuccessful message is resent again only if all of its earlier resends have failed. A successful
// message is resent at most once a day.
type ResendRequest struct {
	IDs      []message.ID `json:"ids"`               // at least 1 and at most MaxResendBatch IDs
	Priority string       `json:"priority,omitzero"` // priority of the resent messages; default low
	// DryRun checks which messages can be resent, without resending any.
	DryRun bool `json:"dry_run,omitzero"`
}

// ResendResponse is the response of POST /messages/resend.
type ResendResponse struct {
	// MatchedCount is how many of the messages selected by the request are eligible for resending.
	MatchedCount int `json:"matched"`
	ResentCount  int `json:"resent"` // number of messages that this request has resent
	// AlreadyResentCount counts the messages that were skipped because an earlier resend has
	// already reached the recipient or is still pending.
	AlreadyResentCount int               `json:"already_resent"`
	Rejected           []ResendRejection `json:"rejected,omitzero"`
}

// ResendRejection says why a message cannot be resent.
type ResendRejection struct {
	ID   message.ID `json:"id"`
	Code string     `json:"code"` // not_found or not_resendable
}
