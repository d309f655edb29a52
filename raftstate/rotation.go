package raftstate

import (
	"context"
	"fmt"
	"slices"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// Rotation is a request to replace the signing secret of an account or a platform. The old secret
// keeps signing for account.RotationGracePeriod. A second rotation would end that period, so a
// repeated request is either recognized by its idempotency key or has to be confirmed.
type Rotation struct {
	IdempotencyKey string // optional
	// Confirm is called before a rotation ends a grace period. An error cancels the rotation.
	Confirm func(consequences string) error
}

// RotateWebhookSecret rotates an account's signing secret, unless r is a replay.
func (a *AccessControl) RotateWebhookSecret(
	ctx context.Context, id message.AccountID, r Rotation,
) (replayed bool, err error) {
	read := func() (message.WebhookSecret, error) { return a.WebhookSecret(id) }
	return a.rotateSecret(ctx, r, read, func(s secret.Text) error {
		cmd := account.RotateWebhookSecret{Account: id, Secret: s, At: wallClock()}
		return a.state.executeCommand(ctx, "rotate_webhook_secret", cmd)
	})
}

// RotatePlatformSecret rotates a platform's signing secret, unless r is a replay.
func (a *AccessControl) RotatePlatformSecret(
	ctx context.Context, name string, r Rotation,
) (replayed bool, err error) {
	read := func() (message.WebhookSecret, error) { return a.PlatformSecret(name) }
	return a.rotateSecret(ctx, r, read, func(s secret.Text) error {
		return a.UpdatePlatform(ctx, account.UpdatePlatform{Name: name, Secret: s})
	})
}

// rotateSecret decides on the proposing node, because the Raft commands have neither an idempotency
// key nor a condition. It sees every rotation that began on this node or has reached the Raft log,
// but not one that another node is just about to propose.
func (a *AccessControl) rotateSecret(
	ctx context.Context, r Rotation,
	read func() (message.WebhookSecret, error), commit func(secret.Text) error,
) (replayed bool, err error) {
	select {
	case a.rotationSlot <- struct{}{}:
		defer func() { <-a.rotationSlot }()
	case <-ctx.Done():
		return false, fmt.Errorf("wait for another rotation: %w", ctx.Err())
	}

	if err := a.state.catchUp(ctx); err != nil {
		return false, err
	}
	current, err := read()
	if err != nil {
		return false, err
	}

	if active := current.ActiveSecrets(time.Now()); len(active) > 1 {
		hasKey := func(s string) bool { return secret.HasTag(s, r.IdempotencyKey) }
		if r.IdempotencyKey != "" && slices.ContainsFunc(active, hasKey) {
			return true, nil
		}
		err := r.Confirm(fmt.Sprintf("The secret was already rotated at %s. If you have only lost "+
			"the result, show the secret instead. Another rotation drops the previous secret, "+
			"which would sign until %s, so receivers that still use it will reject webhooks.",
			current.RotatedAt.Format(time.RFC3339), current.PreviousExpiresAt.Format(time.RFC3339)))
		if err != nil {
			return false, err
		}
	}

	return false, commit(secret.GenerateTaggedSigningSecret(r.IdempotencyKey))
}
