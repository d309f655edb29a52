package client

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

// ErrInvalidSignature means that a callback's signature is missing or wrong, or that the time of
// the signature is more than five minutes off.
var ErrInvalidSignature = errors.New("invalid callback signature")

// VerifyCallback checks the signature of a callback's unparsed body, and returns a [*MessageEvent],
// a [*ReplyEvent], a [*RecipientEvent], an [*EndpointEvent], a [*ProviderEvent] or a [*QuotaEvent].
// An event of a kind that this client does not know is returned as a *json.RawMessage.
func (c *Client) VerifyCallback(body []byte, header http.Header) (event any, err error) {
	verifier, err := standardwebhooks.NewWebhook(c.cfg.Secret)
	if err != nil {
		return nil, errors.New("set Config.Secret or FOREBAY_SECRET to the signing secret " +
			"(whsec_…) to verify callbacks")
	}
	if err := verifier.Verify(body, header); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInvalidSignature, err)
	}

	var envelope struct{ Type string }
	if err := json.Unmarshal(body, &envelope); err != nil {
		return nil, fmt.Errorf("decode callback: %w", err)
	}
	switch kind, _, _ := strings.Cut(envelope.Type, "."); kind {
	case "message":
		event = new(MessageEvent)
	case "reply":
		event = new(ReplyEvent)
	case "recipient":
		event = new(RecipientEvent)
	case "endpoint":
		event = new(EndpointEvent)
	case "provider":
		event = new(ProviderEvent)
	case "quota":
		event = new(QuotaEvent)
	default:
		event = new(json.RawMessage)
	}

	if err := json.Unmarshal(body, event); err != nil {
		return nil, fmt.Errorf("decode %s callback: %w", envelope.Type, err)
	}
	return event, nil
}
