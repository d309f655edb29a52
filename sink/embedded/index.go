package embedded

import (
	"bytes"

	"github.com/klauspost/compress/s2"

	"forebay/sink"
	"forebay/wal/message"
)

type indexKey struct{ key, data []byte }

// indexKeys returns the keys by which a message can be found because of its state, or its
// client_ref.
func indexKeys(r *record) (keys []indexKey) {
	add := func(key, data []byte) { keys = append(keys, indexKey{key, data}) }
	found := func(prefix []byte) {
		at := newExtent(r.ID, r.ID)
		add(append(prefix, at[:]...), s2.Encode(nil, appendItem(nil, r.ID, summaryOf(&r.Record))))
	}
	if looked(r.Status) {
		found([]byte{prefixStatus, byte(r.Status)})
	}
	if r.ClientRef != "" {
		found(refPrefix(r.ClientRef))
	}
	if r.ProviderID != "" {
		add(append(namedPrefix(prefixProvider, r.Channel, r.ProviderID), r.ID[:]...), nil)
	}
	if r.AwaitsReport() {
		add(timedKey(prefixSent, message.Instant(r.SentAt.UnixMilli()), r.ID), nil)
	}
	if !r.waits() {
		if !r.ContentExpiresAt.IsZero() {
			add(timedKey(prefixText, message.Instant(r.ContentExpiresAt.UnixMilli()), r.ID), nil)
		}
		return keys
	}
	if r.Channel.UsesSuppressionList() {
		add(append(waitingPrefix(r.Account, r.To), r.ID[:]...), nil)
	}
	flow := flowPrefix(sink.Flow{
		Priority: r.Priority, Account: r.Account, Destination: r.Destination, IsRetry: r.HasAttempts(),
	})
	if r.due == 0 {
		add(append(flow, r.ID[:]...), nil)
	} else {
		add(timedKey(prefixLater, r.due, r.ID), flow)
	}
	if r.expires != message.Never {
		add(timedKey(prefixExpires, r.expires, r.ID), nil)
	}
	return keys
}

// flowPrefix begins the keys of a flow. Neither accounts nor destinations have a NUL in them.
func flowPrefix(f sink.Flow) []byte {
	key := accountFlows(f.Priority, f.Account, len(f.Destination)+2+idLen+1)
	key = append(append(key, f.Destination...), 0)
	if f.IsRetry {
		return append(key, 1)
	}
	return append(key, 0)
}

// accountFlows begins the keys of all flows of an account in a lane. It has room for more bytes.
func accountFlows(lane message.Priority, account string, more int) []byte {
	key := append(make([]byte, 0, 3+len(account)+more), prefixReady, byte(lane))
	return append(append(key, account...), 0)
}

// flowOf reads what flowPrefix has written.
func flowOf(key []byte) sink.Flow {
	account, rest, _ := bytes.Cut(key[2:], []byte{0})
	destination, tried, _ := bytes.Cut(rest, []byte{0})
	return sink.Flow{
		Queue:       ours,
		Priority:    message.Priority(key[1]),
		Account:     string(account),
		Destination: string(destination),
		IsRetry:     tried[0] == 1,
	}
}
