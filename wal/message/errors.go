package message

import (
	"errors"
	"fmt"
)

// Sentinel errors shared by the WAL, the stores and the API. They may be wrapped.
var (
	ErrNotFound              = errors.New("message not found")
	ErrIdempotencyInProgress = errors.New("a message with this idempotency key is still being " +
		"written")
	ErrIdempotencyMismatch = errors.New("idempotency key was already used with a different " +
		"payload")
	ErrTooLarge            = errors.New("message is too large for a WAL record")
	ErrWALFull             = errors.New("WAL disk limit reached")
	ErrSuppressionListFull = errors.New("suppression list is full")
	ErrClosed              = errors.New("WAL or store is closed")
	ErrUnavailable         = errors.New("temporarily unavailable")

	ErrUnknownAPIKey   = errors.New("unknown API key") // also returned for a revoked key
	ErrAccountMismatch = errors.New("API key belongs to a different account")
	// ErrAPIKeyExpired and ErrAPIKeyReplaced wrap ErrUnknownAPIKey. They need the right secret.
	ErrAPIKeyExpired  = fmt.Errorf("%w: it has expired", ErrUnknownAPIKey)
	ErrAPIKeyReplaced = fmt.Errorf("%w: a rotation has replaced it", ErrUnknownAPIKey)
	// ErrStoreBusy, ErrDiskStalled and ErrCommitTimeout wrap ErrUnavailable.
	ErrStoreBusy   = fmt.Errorf("too many concurrent store requests: %w", ErrUnavailable)
	ErrDiskStalled = fmt.Errorf("disk is not responding; no messages are accepted until it "+
		"recovers: %w", ErrUnavailable)
	ErrCommitTimeout = fmt.Errorf("WAL commit timed out; the message may or may not have been "+
		"accepted: %w", ErrUnavailable)
)
