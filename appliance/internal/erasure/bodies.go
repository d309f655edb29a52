package erasure

import (
	"time"

	"forebay/httpapi/admin"
	"forebay/raftstate/stop"
	"forebay/wal/message"
)

// CancelAccountMessagesResponse is the response of POST /accounts/ID/cancel.
type CancelAccountMessagesResponse struct {
	message.CancelCounts
	// Warning says why some messages are stopped but not counted, and names the nodes that did not
	// respond.
	Warning string `json:"warning,omitzero"`
}

// Values of the query parameter "waiting" in DELETE /accounts/ID. That parameter selects whether
// the account's pending messages are canceled or delivered.
const (
	PendingActionCancel = "cancel"
	PendingActionSend   = "send"
)

// DataSubject is the body of POST /exports. It selects the messages of a person or an account.
// Exactly one field must be set.
type DataSubject struct {
	To      string `json:"to,omitzero"`      // the recipient's address
	Account string `json:"account,omitzero"` // the account that submitted the messages
}

// Request is the body of POST /erasures.
type Request struct {
	DataSubject
	RemoveOptOuts bool `json:"remove_opt_outs,omitzero"` // requires To
}

// Response is the response of POST /erasures.
type Response struct {
	Erased int `json:"erased"` // the number of messages that were erased
	// OptOutsKept counts the entries that a person still has in the suppression lists.
	OptOutsKept int `json:"opt_outs_kept,omitzero"`
	// AffectedBackupTimes lists the times of the known backups that may still contain erased
	// messages. These are the backups taken after the oldest erased message was accepted.
	AffectedBackupTimes []time.Time `json:"backups"`
	NextSteps           string      `json:"next_step"`

	foundAny  bool            // whether any record was erased; unlike Erased, this includes callbacks
	campaigns []stop.Campaign // see erasedBatch
}

// ExportedSuppression is a line of a person's export that follows the messages.
type ExportedSuppression struct {
	// Account is empty for an opt-out at a provider, which concerns all accounts.
	Account     string              `json:"account,omitzero"`
	Suppression message.Suppression `json:"suppression"`
}

// ExportedMessage is one line of the NDJSON response of POST /exports.
type ExportedMessage struct {
	Message any                  `json:"message"`
	Content admin.MessageContent `json:"content"`
}
