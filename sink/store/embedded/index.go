package embedded

import (
	"bytes"
	"slices"

	"github.com/klauspost/compress/s2"

	"forebay/sink"
	"forebay/wal/message"
)

type indexEntry struct{ key, value []byte }

// indexEntries returns the index entries that are derived from a message's state, from its
// client_ref and, if the message is a resend, from the ID of its original.
func indexEntries(r *record) (entries []indexEntry) {
	add := func(key, data []byte) { entries = append(entries, indexEntry{key, data}) }
	var summaryBlock []byte // the same in every index
	addSummaryEntry := func(prefix []byte) {
		if summaryBlock == nil {
			summaryBlock = s2.Encode(nil, appendSummaryEntry(make([]byte, 0, 64), &r.Record))
		}
		ids := newIDRange(r.ID, r.ID)
		add(append(prefix, ids[:]...), summaryBlock)
	}

	if isIndexedStatus(r.Status) {
		addSummaryEntry([]byte{keyPrefixStatusIndex, byte(r.Status)})
		addSummaryEntry(accountStatusKeyPrefix(r.Account, r.Status))
	}
	if r.ClientRef != "" {
		addSummaryEntry(clientRefIndexKeyPrefix(r.ClientRef))
		addSummaryEntry(accountClientRefKeyPrefix(r.Account, r.ClientRef))
	}

	if r.ProviderID != "" {
		prefix := keyPrefixWithNameHash(keyPrefixProviderID, r.Channel, r.ProviderID)
		add(append(prefix, r.ID[:]...), nil)
	}
	if via := r.SentThrough(); via != "" {
		add(append(senderKeyPrefix(via, indexedRecipient(&r.Record), r.Account), r.ID[:]...), nil)
	}
	if !r.ResendOf.IsZero() {
		add(append(resendGroupKeyPrefix(r.ResendGroup()), r.ID[:]...), nil)
	}
	if r.AwaitsReport() {
		sentAt := message.NodeInstant(r.SentAt.UnixMilli())
		add(timeIndexKey(keyPrefixAwaitingReport, sentAt, r.ID), nil)
	}

	if !r.needsDelivery() {
		if !r.ContentExpiresAt.IsZero() {
			expiresAt := message.NodeInstant(r.ContentExpiresAt.UnixMilli())
			add(timeIndexKey(keyPrefixContentExpiry, expiresAt, r.ID), nil)
		}
		return entries
	}

	for _, address := range r.NormalizedRecipients() {
		add(append(recipientPrefix(r.Account, address), r.ID[:]...), nil)
	}

	subqueue := deliverySubqueueKeyPrefix(sink.Subqueue{
		Priority:    r.Priority,
		Account:     r.Account,
		Destination: r.Destination,
		IsRetry:     r.HasAttempts(),
	})
	if r.dueAt == 0 {
		add(append(subqueue, r.ID[:]...), nil)
	} else {
		add(deferredKey(r), subqueue)
		add(slices.Concat([]byte{keyPrefixDeferredBySubqueue}, subqueue[1:], r.ID[:]), nil)
	}

	if r.expiresAt != message.MaxNodeInstant {
		add(expiryKey(r), nil)
	}
	return entries
}

// The last byte of a group's prefix in a timeIndex. Only the index of deferred deliveries has
// groups of scheduled messages, which lets Backlog count them without reading them.
const (
	firstAttemptGroup = 0
	retryGroup        = 1
	scheduledGroup    = 2
)

func deferredKey(r *record) []byte {
	if !r.isGrouped {
		return timeIndexKey(keyPrefixDeferredDelivery, r.dueAt, r.ID)
	}
	prefix := groupKeyPrefix(keyPrefixDeferredByGroup, r)
	if r.Status == message.Scheduled {
		prefix[len(prefix)-1] = scheduledGroup
	}
	return appendPosition(prefix, r.dueAt, r.ID)
}

func expiryKey(r *record) []byte {
	if !r.isGrouped {
		return timeIndexKey(keyPrefixDeliveryExpiry, r.expiresAt, r.ID)
	}
	return appendPosition(groupKeyPrefix(keyPrefixExpiryByGroup, r), r.expiresAt, r.ID)
}

func groupKeyPrefix(kind byte, r *record) []byte {
	key := accountDeliveriesKeyPrefix(r.Priority, r.Account, 1+positionLen)
	key[0] = kind
	if r.HasAttempts() {
		return append(key, retryGroup)
	}
	return append(key, firstAttemptGroup)
}

// deliverySubqueueKeyPrefix returns the key prefix of the ready-to-send messages in the subqueue f.
// A subqueue is the set of messages with the same priority, account, destination and retry flag. A
// NUL byte follows the account and the destination in the key. That is unambiguous, because neither
// can contain a NUL.
func deliverySubqueueKeyPrefix(f sink.Subqueue) []byte {
	key := accountDeliveriesKeyPrefix(f.Priority, f.Account, len(f.Destination)+2+idLen+1)
	key = append(append(key, f.Destination...), 0)
	if f.IsRetry {
		return append(key, 1)
	}
	return append(key, 0)
}

// accountDeliveriesKeyPrefix returns the key prefix for the ready deliveries that have the given
// priority and account. The prefix covers all destinations. The returned slice has extraCap bytes
// of spare capacity.
func accountDeliveriesKeyPrefix(priority message.Priority, account string, extraCap int) []byte {
	key := append(make([]byte, 0, 3+len(account)+extraCap), keyPrefixReadyDelivery, byte(priority))
	return append(append(key, account...), 0)
}

// subqueueFromDeliveryKey decodes a key that was built by deliverySubqueueKeyPrefix.
func subqueueFromDeliveryKey(key []byte) sink.Subqueue {
	account, rest, _ := bytes.Cut(key[2:], []byte{0})
	destination, retryFlag, _ := bytes.Cut(rest, []byte{0})
	return sink.Subqueue{
		Queue:       localQueue,
		Priority:    message.Priority(key[1]),
		Account:     string(account),
		Destination: string(destination),
		IsRetry:     retryFlag[0] == 1,
	}
}
