package message

import (
	"errors"
	"fmt"
)

// What the log, the stores and the API tell each other of a message, wrapped or not.
var (
	ErrNotFound              = errors.New("there is no such message")
	ErrIdempotencyInProgress = errors.New("a message with this idempotency key is being written")
	ErrIdempotencyMismatch   = errors.New("the idempotency key belongs to a message with another payload")
	ErrTooLarge              = errors.New("the message does not fit one record of the log")
	ErrWALFull               = errors.New("the log's disk limit is reached")
	ErrSuppressionListFull   = errors.New("the suppression list is full")
	ErrClosed                = errors.New("the log is closed")
	ErrUnavailable           = errors.New("it cannot be done now")

	ErrUnknownAPIKey   = errors.New("unknown key") // or revoked
	ErrAccountMismatch = errors.New("the key is for another account")
	// ErrStoreBusy, ErrDiskStalled and ErrCommitTimeout are ErrUnavailable, too.
	ErrStoreBusy   = fmt.Errorf("too much is asked of the store at once: %w", ErrUnavailable)
	ErrDiskStalled = fmt.Errorf("the disk does not answer, "+
		"and nothing is taken until it does: %w", ErrUnavailable)
	ErrCommitTimeout = fmt.Errorf("the log's disk did not answer in time: "+
		"whether the message was taken is not known: %w", ErrUnavailable)
)
