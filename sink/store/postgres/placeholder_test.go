package postgres

import (
	"errors"
	"testing"
	"time"

	"forebay/wal/message"
)

// The row of a quarantined message holds the content in the column rejected_payload. Retention
// finds that content only by the column text_expires_at.
func TestQuarantinedMessageKeepsContentExpiry(t *testing.T) {
	expiresAt := time.Date(2030, 1, 2, 0, 0, 0, 0, time.UTC)
	m := message.Message{Account: "acme", Body: "private", ContentExpiresAt: expiresAt}
	e := messageToInsert{messageRow: newMessageRow(&message.Record{Message: m})}
	e.convertToFailedPlaceholder(errors.New("rejected"))
	if !e.ContentExpiresAt.Equal(expiresAt) {
		t.Errorf("the content expires at %v, want %v", e.ContentExpiresAt, expiresAt)
	}
}
