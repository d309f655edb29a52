package recovery

import (
	"context"
	"time"
)

// verificationCheckpoint records that the store had all of this node's messages through Seq, apart
// from those written off or past retention. It lets the automatic verification skip them. The zero
// value skips nothing.
//
// The checkpoint is part of the inventory file, and only a running node writes it there. A restore,
// and a release that does not know the field, therefore remove it when they write the file.
type verificationCheckpoint struct {
	Seq      uint64 `json:"seq"`
	ServerID string `json:"server_id"` // see sink.Health.ServerID
	// FullyVerifiedAt is when the last verification of all messages began.
	FullyVerifiedAt time.Time `json:"fully_verified_at"`
}

// appliesTo reports whether the store with the given sink.Health.ServerID can be assumed to still
// have the messages that c covers.
//
// The embedded store has no server ID. It can lose old messages without any sign (see package
// embedded), so its checkpoint expires.
func (c *verificationCheckpoint) appliesTo(serverID string) bool {
	isExpired := serverID == "" && time.Since(c.FullyVerifiedAt).Abs() >= verifyInterval
	return c.Seq > 0 && c.ServerID == serverID && !isExpired
}

// loadCheckpoint takes over the checkpoint of the node's previous run, unless the data directory is
// a copy, which may be incomplete.
func (d *DataDir) loadCheckpoint() {
	saved, err := readInventory(d.cfg.DataDir)
	if err == nil && saved.Node == d.cfg.NodeID && saved.DirID == d.dirID {
		d.checkpoint.Store(&saved.Checkpoint)
	}
}

// discardCheckpoint makes the next automatic verification cover all messages, even after a crash.
// It also keeps a verification that is in progress from setting a checkpoint.
func (d *DataDir) discardCheckpoint() {
	if old := d.checkpoint.Swap(new(verificationCheckpoint)); old == nil || old.Seq == 0 {
		return
	}
	d.saveMu.Lock()
	defer d.saveMu.Unlock()
	if err := d.saveWatermarks(nil); err != nil {
		d.warnInventoryNotSaved(err)
	}
}

// verifyFromCheckpoint verifies the messages after the checkpoint, and advances the checkpoint if
// the store has lost none. It verifies all messages if the checkpoint does not apply to the store
// with the given server ID, or if one of the newer messages is lost.
//
// The new checkpoint is saved with the next write of the inventory file. Until then, a crash only
// causes messages to be verified again.
func (v *SequenceVerifier) verifyFromCheckpoint(
	ctx context.Context, serverID string,
) (VerificationResult, error) {
	old := v.dataDir.checkpoint.Load()
	if old != nil && old.appliesTo(serverID) {
		result, err := v.scanForMissingMessages(ctx, v.lastSampleTimeThrough(old.Seq))
		if err != nil {
			return result, err
		}
		leavesNoGap := result.FromSeq <= old.Seq+1
		if leavesNoGap && v.advanceCheckpoint(old, *old, &result) {
			v.lastSuccess.Store(time.Now().Unix())
			return result, nil
		}
		old = v.dataDir.checkpoint.Load()
	}
	next := verificationCheckpoint{ServerID: serverID, FullyVerifiedAt: time.Now().UTC()}
	result, err := v.Verify(ctx, time.Time{})
	if err == nil {
		v.advanceCheckpoint(old, next, &result)
	}
	return result, err
}

// advanceCheckpoint replaces old with next, extended to the stored messages in result.
// It reports false if old has been discarded, as it is when any verification finds a loss.
func (v *SequenceVerifier) advanceCheckpoint(
	old *verificationCheckpoint, next verificationCheckpoint, result *VerificationResult,
) bool {
	next.Seq = result.ToSeq
	if result.firstPendingSeq > 0 {
		next.Seq = result.firstPendingSeq - 1
	}
	return v.dataDir.checkpoint.CompareAndSwap(old, &next)
}

// lastSampleTimeThrough returns the acceptance time of the WAL's last sampled message at or before
// seq, or the zero time if there is none. A verification from that time includes the newest
// messages that were verified before. It therefore notices a store that has gone back in time
// although its server ID is the same, as after a data-only restore.
func (v *SequenceVerifier) lastSampleTimeThrough(seq uint64) (last time.Time) {
	for sampleSeq, acceptedAt := range v.wal.SampleAcceptanceTimes() {
		if sampleSeq <= seq && acceptedAt.After(last) {
			last = acceptedAt
		}
	}
	return last
}
