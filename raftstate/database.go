package raftstate

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/fence"
	"forebay/raftstate/peernet"
)

// DatabaseFencer decides which copy of the PostgreSQL database the cluster may use. See package
// fence for the protocol.
type DatabaseFencer struct {
	state *replicatedState
	peers *peerSet
}

const (
	rpcCheckOwnershipClaim = "raft/database"
	// codeStaleDatabase is an RPC error code. The leader returns it to a node that is connected to
	// a stale copy of the database.
	codeStaleDatabase = "stale_database"
)

// State returns this node's view of which database the cluster uses, and at which fencing epoch.
func (d *DatabaseFencer) State() fence.State {
	return readState(d.state, func(m *fsm) fence.State { return m.DatabaseFencing })
}

// Claim asks the cluster whether this node may use the database that the node is connected to. That
// database could be a stale copy. On success, the caller must write the returned fencing epoch to
// the database. If the cluster rejects the claim, the error is a fence.ClaimRejection. If there is
// no leader, the error wraps ErrStateNotReady.
func (d *DatabaseFencer) Claim(ctx context.Context, claim fence.OwnershipClaim) (epoch uint64, err error) {
	if d.peers.server.Leader() == 0 {
		return 0, fmt.Errorf("%w: the cluster has no leader to decide which copy of the database "+
			"is current", ErrStateNotReady)
	}
	if err := d.checkClaim(ctx, claim); err != nil {
		return 0, err
	}
	if claim.ForceTakeover {
		if claim.At, err = d.endOfLastUse(ctx, claim); err != nil {
			return 0, err
		}
	}
	result, err := d.state.propose(ctx, "claim_database", claim)
	if err != nil {
		return 0, err
	}
	if rejection, ok := result.(fence.ClaimRejection); ok {
		return 0, rejection
	}
	return result.(uint64), nil
}

// maxUseAfterClaim is how long after the last accepted claim nodes may have stored or sent messages.
// It covers the lease on the database and that on a queue, with a wide margin. A value that is too
// high only pauses more messages than necessary.
const maxUseAfterClaim = 30 * time.Second

// endOfLastUse returns a time after which no node has used the database that the claim replaces.
// Nodes also use a database without claims while they have no leader. But cluster time stands still
// then, which makes the result later by just as much.
func (d *DatabaseFencer) endOfLastUse(ctx context.Context, c fence.OwnershipClaim) (time.Time, error) {
	if s := d.State(); s.RestoredFromBackup || c.OwnedByOtherCluster || c.Epoch > s.Epoch {
		return c.At, nil // the state does not know of the latest claims
	}
	// Commit an empty command, which brings this node's cluster time up to date.
	if _, err := d.state.propose(ctx, "import_objects", importCommand{}); err != nil {
		return c.At, err
	}
	unusedFor := readState(d.state, func(m *fsm) time.Duration {
		return time.Duration(m.ClusterTimeMillis-m.DatabaseFencing.LastClaimMillis) * time.Millisecond
	})
	return c.At.Add(-max(unusedFor-maxUseAfterClaim, 0)), nil
}

// checkClaim asks the leader whether a database claim would be accepted. Nothing is committed. A
// rejected claim may be retried for hours, and committing every retry would fill the Raft log.
func (d *DatabaseFencer) checkClaim(ctx context.Context, claim fence.OwnershipClaim) error {
	body, err := json.Marshal(claim)
	if err == nil {
		_, err = d.peers.callLeader(ctx, rpcCheckOwnershipClaim, body)
	}
	if e, ok := errors.AsType[*peernet.Error](err); ok && e.Code == codeStaleDatabase {
		return fence.ClaimRejection(e.Detail)
	}
	if err != nil {
		return fmt.Errorf("%w: check database claim with the leader: %w", ErrStateNotReady, err)
	}
	return nil
}

// handleOwnershipClaimCheck is the leader's side of checkClaim.
func (d *DatabaseFencer) handleOwnershipClaimCheck(_ context.Context, _ uint16, body []byte) ([]byte, error) {
	var claim fence.OwnershipClaim
	if err := json.Unmarshal(body, &claim); err != nil {
		return nil, err
	}
	r := d.state.server
	now, ok := r.clock.ClusterTimeMillis(r.raft.CurrentTerm())
	if !ok {
		return nil, peernet.NewError(codeNotApplied, "this node is not the active leader")
	}
	current := d.State()
	if _, rejectionReason := current.EvaluateOwnershipClaim(now, claim); rejectionReason != "" {
		return nil, peernet.NewError(codeStaleDatabase, string(rejectionReason))
	}
	return nil, nil
}

// ResumeDeliveries resumes delivery after it was paused because of a restore.
func (d *DatabaseFencer) ResumeDeliveries(ctx context.Context) error {
	_, err := d.state.propose(ctx, "release_messages", struct{}{})
	return err
}

func (m *fsm) applyOwnershipClaim(claim fence.OwnershipClaim) any {
	fencing := &m.DatabaseFencing
	pausesDelivery, _ := fencing.EvaluateOwnershipClaim(m.ClusterTimeMillis, claim)
	epoch, rejection := fencing.Apply(m.ClusterTimeMillis, claim)
	if rejection != "" {
		return rejection
	}

	// Only an adopted copy can be older than a stop that the journal has dropped.
	if pausesDelivery && claim.ForceTakeover {
		accounts := slices.Clone(fencing.PausedAccounts) // readers share the old list
		for _, gap := range m.Stops.GapsAfter(claim.StopPosition) {
			accounts = append(accounts, gap.Account)
		}
		slices.Sort(accounts)
		fencing.PausedAccounts = slices.Compact(accounts)
	}
	return epoch
}

func (m *fsm) applyResumeDeliveries(struct{}) any {
	m.DatabaseFencing.DeliveryPaused, m.DatabaseFencing.PausedAccounts = false, nil
	return nil
}
