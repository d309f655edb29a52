package tracking

import (
	"forebay/wal/message"
)

// This file has the request and response bodies of the admin operations on messages.

// MaxResendBatch is the maximum number of messages in one ResendRequest.
const MaxResendBatch = 1000

// ResendRequest is the body of POST /messages/resend. Repeating the request is safe. An
// unsuccessful message is resent again only if all of its earlier resends have failed. A successful
// message is resent at most once a day.
type ResendRequest struct {
	IDs []message.ID `json:"ids"` // at least 1 and at most MaxResendBatch IDs
	// Priority is that of the copies. By default, it is low, but a single message keeps its own.
	Priority string `json:"priority,omitzero"`
	// DryRun checks which messages can be resent, without resending any.
	DryRun bool `json:"dry_run,omitzero"`
}

// ResendResponse is the response of POST /messages/resend.
type ResendResponse struct {
	// MatchedCount is how many of the messages selected by the request are eligible for resending.
	MatchedCount int `json:"matched"`
	ResentCount  int `json:"resent"` // number of messages that this request has resent
	// AlreadyResentCount counts the messages that were skipped because an earlier resend, or
	// the other message of their pair, has already reached the recipient or is still pending.
	AlreadyResentCount int               `json:"already_resent"`
	Rejected           []ResendRejection `json:"rejected,omitzero"`
}

// ResendOneResponse is the response of POST /messages/MESSAGE/resend. Like a ResendRequest, that
// request is safe to repeat.
type ResendOneResponse struct {
	// ID is that of the first copy. It is omitted if the message has already been resent.
	ID message.ID `json:"id,omitzero"`
}

// ResendRejection says why a message cannot be resent.
type ResendRejection struct {
	ID message.ID `json:"id"`
	// Code is not_found, not_resendable, account_deleted, endpoint_deleted or endpoint_disabled.
	Code string `json:"code"`
}
