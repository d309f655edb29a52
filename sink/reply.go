package sink

import (
	"errors"
	"fmt"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/wal/message"
)

// Reply is something that a person has sent to a provider's number.
type Reply struct {
	// ProviderID is the provider's ID for the reply. It is empty if the provider assigns none.
	ProviderID string
	// From is a phone number in E.164 format, or else whatever the provider calls the sender.
	From string
	Type string    // "text", or the provider's name for another kind of reply, such as "button"
	Text string    // empty if the reply has none
	At   time.Time // zero if the provider does not say when the reply was sent
	// QuotedProviderID is the message.State.ProviderID of the message that was replied to, or empty.
	QuotedProviderID string
	// Original is the provider's JSON object. It may have duplicate names and invalid UTF-8.
	Original jsontext.Value
}

const (
	// maxReplyBytes limits Reply.Original. Meta's longest text has 4,096 characters, and each takes
	// up to 12 bytes as an escape sequence.
	maxReplyBytes   = 128 << 10
	maxReplyIDBytes = 255
)

// Validate returns an error if the reply cannot be passed on. The error has no personal data.
func (r *Reply) Validate() error {
	switch {
	case r.From == "":
		return errors.New("the reply has no sender")
	case len(r.Original) > maxReplyBytes:
		return fmt.Errorf("the reply has %d bytes; the limit is %d", len(r.Original), maxReplyBytes)
	}
	for _, id := range []string{r.ProviderID, r.From, r.QuotedProviderID} {
		if len(id) > maxReplyIDBytes || !message.IsValidText(id) {
			return errors.New("the reply's sender or ID is too long or is not text")
		}
	}
	return nil
}

// OptIn is the reply START. It takes back the suppression entries of PhoneNumber that name
// Provider, and whose CreatedAt is not after ReceivedAt.
type OptIn struct {
	Provider, PhoneNumber string
	Account               string // empty for the lists of all accounts
	ReceivedAt            time.Time

	// Key identifies the reply, and has no personal data. A store ignores further opt-ins with
	// this key for at least KeyTTL, even if the first had nothing to remove.
	Key    string
	KeyTTL time.Duration
}
