package tracking

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"forebay/httpapi/admin"
	"forebay/raftstate/roster"
	"forebay/wal/message"
)

// A node asks the others about an idempotency key only when the store may not have the answer (see
// replication.ReplicatedWAL). A missed key costs only a second ID, so the wait is short, and no
// node makes a client wait for another node's disk.

const (
	// peerKeyLookupTimeout is how long another node has to respond to a key lookup.
	peerKeyLookupTimeout = 200 * time.Millisecond
	// peerKeyLookupCooldown is how long a node is not asked after it has missed that timeout. By
	// the end of the cooldown, a frozen node is marked unreachable.
	peerKeyLookupCooldown = 3 * time.Second
	// laggingDrainAge is the age of a node's oldest undrained message at which the others start to
	// ask that node for keys.
	laggingDrainAge = time.Second
)

// idempotencyKeyState is the state of an idempotency key on one node.
type idempotencyKeyState uint8

// The states of an idempotency key. If nodes report different states for the same key, the state
// with the highest value takes precedence.
const (
	idempotencyKeyUnused idempotencyKeyState = iota
	// A message with this key is being written to the WAL, or is about to be.
	idempotencyKeyBeingWritten
	// The key was used for a message with a different payload.
	idempotencyKeyPayloadMismatch
	// A message with the key and the same payload was accepted.
	idempotencyKeyAccepted
)

// idempotencyKeyStatus is the form in which nodes exchange the message.Receipt for an idempotency
// key.
type idempotencyKeyStatus struct {
	State idempotencyKeyState `json:"state"`
	ID    message.ID          `json:"id"` // set only if State is idempotencyKeyAccepted
	// Set only if the key's status is idempotencyKeyAccepted.
	AcceptedAt time.Time `json:"accepted_at"`
	// Replicated means that the accepted message is on as many nodes as buffer.replicas requires.
	Replicated bool `json:"replicated,omitzero"`
}

// LookupKeysOnPeers implements replication.KeyPeers.
func (t *Tracker) LookupKeysOnPeers(keys []message.IdempotencyKey, onlyLagging bool) []message.Receipt {
	peers := slices.DeleteFunc(t.cfg.Nodes.Peers.Members(), func(m roster.Member) bool {
		if m.Node == t.cfg.Node || !m.Reachable || (onlyLagging && !isDrainLagging(m.Summary)) {
			return true
		}
		timedOutAt, ok := t.keyLookupTimeouts.Load(m.Node)
		return ok && time.Since(timedOutAt.(time.Time)) < peerKeyLookupCooldown
	})

	statusesByNode := make([][]idempotencyKeyStatus, len(peers))
	var lookups sync.WaitGroup
	for i, m := range peers {
		lookups.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), peerKeyLookupTimeout)
			defer cancel()
			req := newNodeRequest(routeIdempotencyKeys, "", keys)
			statuses, err := admin.CallNode[[]idempotencyKeyStatus](ctx, t.cfg.Nodes, m.Node, req)
			if err == nil {
				statusesByNode[i] = statuses
			} else if ctx.Err() != nil {
				t.keyLookupTimeouts.Store(m.Node, time.Now())
			}
		})
	}
	lookups.Wait()

	statusesByNode = slices.DeleteFunc(statusesByNode,
		func(statuses []idempotencyKeyStatus) bool { return len(statuses) != len(keys) })
	return t.mergeIdempotencyStatuses(keys, statusesByNode)
}

// isDrainLagging reports whether a node's messages currently take long to reach the store.
func isDrainLagging(s *roster.NodeSummary) bool {
	if s == nil || !s.StoreHealthy {
		return true
	}
	for _, waiting := range s.Deliveries.Backlog.WAL {
		if waiting.OldestSeconds >= laggingDrainAge.Seconds() {
			return true
		}
	}
	return false
}

// mergeIdempotencyStatuses merges the responses of several nodes into one receipt for each key.
func (t *Tracker) mergeIdempotencyStatuses(
	keys []message.IdempotencyKey, statusesByNode [][]idempotencyKeyStatus,
) []message.Receipt {
	if len(statusesByNode) == 0 {
		return nil
	}
	receipts := make([]message.Receipt, len(keys))
	var localReceipts []message.Receipt // nil until the loop first needs the receipts
	for i := range keys {
		var merged idempotencyKeyStatus
		for _, statuses := range statusesByNode {
			merged = merged.merge(statuses[i])
		}
		if merged.State == idempotencyKeyUnused || merged.State == idempotencyKeyBeingWritten {
			continue
		}
		if localReceipts == nil {
			localReceipts = t.cfg.WAL.CheckIdempotencyKeyConflicts(keys)
		}
		// If this node has already accepted a message with the idempotency key, it must keep giving
		// the client the same response. Use the other nodes' result only if this node has no such
		// message.
		if idempotencyStatusFromReceipt(localReceipts[i]).State < idempotencyKeyPayloadMismatch {
			receipts[i] = merged.receipt()
		}
	}
	return receipts
}

// merge combines two nodes' statuses for the same idempotency key. The status with the higher State
// value wins. If both nodes have accepted a message with the key, the status with the lower message
// ID wins.
func (s idempotencyKeyStatus) merge(other idempotencyKeyStatus) idempotencyKeyStatus {
	if other.State > s.State || (other.State == idempotencyKeyAccepted && other.ID.Compare(s.ID) < 0) {
		return other
	}
	return s
}

// receipt requires that s.State is idempotencyKeyAccepted or idempotencyKeyPayloadMismatch.
func (s idempotencyKeyStatus) receipt() message.Receipt {
	if s.State == idempotencyKeyPayloadMismatch {
		return message.Receipt{Err: fmt.Errorf("%w, on another node", message.ErrIdempotencyMismatch)}
	}
	return message.Receipt{ID: s.ID, AcceptedAt: s.AcceptedAt, IsIdempotentReplay: true,
		Unreplicated: !s.Replicated}
}

// lookupLocalIdempotencyKeys answers another node's query about idempotency keys. It returns the
// status of each key in this node's WAL.
func (t *Tracker) lookupLocalIdempotencyKeys(
	_ context.Context, _ string, keys []message.IdempotencyKey,
) ([]idempotencyKeyStatus, error) {
	statuses := make([]idempotencyKeyStatus, len(keys))
	for i, r := range t.cfg.WAL.CheckIdempotencyKeyConflicts(keys) {
		statuses[i] = idempotencyStatusFromReceipt(r)
		if r.IsIdempotentReplay {
			// The caller is about to acknowledge the message, perhaps before this node has.
			statuses[i].Replicated = t.cfg.Replicator.WaitUntilReplicated(r.ID)
		}
	}
	return statuses, nil
}

func idempotencyStatusFromReceipt(r message.Receipt) idempotencyKeyStatus {
	switch {
	case r.IsIdempotentReplay:
		return idempotencyKeyStatus{State: idempotencyKeyAccepted, ID: r.ID, AcceptedAt: r.AcceptedAt}
	case errors.Is(r.Err, message.ErrIdempotencyMismatch):
		return idempotencyKeyStatus{State: idempotencyKeyPayloadMismatch}
	case r.Err != nil:
		return idempotencyKeyStatus{State: idempotencyKeyBeingWritten}
	}
	return idempotencyKeyStatus{State: idempotencyKeyUnused}
}
