package raftstate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/fence"
	"forebay/raftstate/limiter"
	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// importBatchBytes is the size at which an importCommand is full. A lease request can wait behind
// one such command, and a follower can receive maxAppendEntries of them in one RPC.
const importBatchBytes = 32 << 10

// maxImportObjectSize keeps an edited file from putting an entry of any size into the Raft log.
// The objects that the APIs create are much smaller.
const maxImportObjectSize message.Size = 256 << 10

// ImportObject is an object from another cluster. Exactly one of the pointers is set.
type ImportObject struct {
	Plan           *account.Plan          `json:"plan,omitzero"`
	Platform       *account.Platform      `json:"platform,omitzero"`
	DeletedAccount *secret.Signing        `json:"deleted_account,omitzero"`
	Account        *account.StoredAccount `json:"account,omitzero"`
	QuotaUsage     *limiter.QuotaUsage    `json:"quota_usage,omitzero"`
	Key            *account.Key           `json:"key,omitzero"`
	Endpoint       *endpoint.Endpoint     `json:"endpoint,omitzero"`
	// IsOutdated means that Endpoint lacks a later change, and so gets a restore conflict.
	IsOutdated bool `json:"outdated,omitzero"`
}

// importCommand adds those of the objects that the state lacks, in order. Unlike other commands, it
// is not atomic: if an object is rejected, the objects before it stay.
type importCommand struct {
	Objects []ImportObject `json:"objects,omitempty"`
	At      time.Time      `json:"at"`
}

// Validate rejects plans that the limiter could not enforce. The proposing node checks the rest.
func (c importCommand) Validate() (err error) {
	for _, o := range c.Objects {
		if o.Plan != nil {
			err = errors.Join(err, o.Plan.Validate())
		}
	}
	return err
}

func (m *fsm) applyImport(c importCommand) any {
	for _, o := range c.Objects {
		if _, err := m.importObject(o, c.At); err != nil {
			return err
		}
	}
	return nil
}

func (m *fsm) importObject(o ImportObject, at time.Time) (added bool, err *rejection.Error) {
	if o.QuotaUsage != nil {
		now := int64(m.ClusterTimeMillis)
		return m.Limiter.ImportQuotaUsage(now, *o.QuotaUsage, m.accountLimits), nil
	}

	conflictCount := len(m.Conflicts)
	err = withAccountsLock(m, func() (err *rejection.Error) {
		switch {
		case o.Plan != nil:
			added, err = m.Accounts.ImportPlan(*o.Plan)
		case o.Platform != nil:
			added, err = m.Accounts.ImportPlatform(*o.Platform)
		case o.DeletedAccount != nil:
			added, err = m.Accounts.ImportDeletedAccount(*o.DeletedAccount)
		case o.Account != nil:
			added, err = m.Accounts.ImportAccount(*o.Account)
		case o.Key != nil:
			added, err = m.Accounts.ImportKey(*o.Key, at)
		case o.Endpoint != nil:
			added, err = m.importEndpointLocked(*o.Endpoint, o.IsOutdated, at)
		}
		return err
	})
	if !added {
		return false, err
	}

	if o.Endpoint != nil {
		m.publishAccessChanges(describeEndpoint(m.Endpoints.ByID.Get(o.Endpoint.ID), false, at))
	}
	if o.Key != nil && !o.Key.RevokedAt.IsZero() {
		m.publishAccessChanges(describeRevocation(*o.Key))
	}
	if len(m.Conflicts) != conflictCount || (o.Account != nil && o.Account.Suspended) {
		m.notifySuspensionChange()
	}
	return true, nil
}

// importEndpointLocked adds an endpoint. If a restore had lost the endpoint, the import ends that
// conflict, unless the imported version is older than the lost one.
func (m *fsm) importEndpointLocked(
	e endpoint.Endpoint, isOutdated bool, at time.Time,
) (added bool, err *rejection.Error) {
	if id := message.AccountID(e.Account); m.Accounts.AccountsByID.Get(id) == nil {
		return false, account.AccountNotFoundResult(id).Err
	}
	conflictID := describeEndpoint(&e, false, at).ID()
	if lost := m.Conflicts[conflictID]; lost.Version > e.Version {
		e.Version, isOutdated = lost.Version, true
	}
	if added, err = m.Endpoints.Import(e); !added {
		return false, err
	}
	delete(m.Conflicts, conflictID)
	if isOutdated {
		m.Conflicts[conflictID] = fence.Conflict{AccessChange: describeEndpoint(&e, false, at)}
	}
	return true, nil
}

// Import collects objects to add to the cluster. Each object is first applied to a private copy of
// the state, by the same code and with the same limits as in the cluster. The caller thus learns of
// every rejection before Commit changes anything. An Import is not safe for concurrent use.
type Import struct {
	StateCopy // the cluster's state with the objects added so far

	state          *replicatedState
	trial          *fsm // holds StateCopy
	at             time.Time
	batches        [][]ImportObject
	lastBatchBytes int
}

// BeginImport returns an empty Import. It needs a quorum, and copies the entire state.
func (n *Node) BeginImport(ctx context.Context) (*Import, error) {
	// Commit an empty command as a barrier, so that this node's state is up to date.
	if err := n.executeCommand(ctx, "import_objects", importCommand{}); err != nil {
		return nil, err
	}
	// A clone is read-only, so decode a snapshot of the clone.
	var snapshot bytes.Buffer
	trial := newFSM(func(error) {}, newMetrics(nil))
	s, err := n.fsm.clone()
	if err == nil {
		err = s.encode(&snapshot)
	}
	if err == nil {
		trial.state, err = decodeSnapshot(&snapshot, n.cfg.Format.Supported())
	}
	if err != nil {
		return nil, fmt.Errorf("copy raft state: %w", err)
	}
	trial.updateLockFreeFieldsLocked()
	i := &Import{StateCopy: trial.asCopy(), state: n.replicatedState, trial: trial, at: wallClock()}
	return i, nil
}

// Add adds a validated object, whose secrets must be in plaintext. The result is false if the
// cluster has the object or has removed it. The error is a *rejection.Error or wraps
// secret.ErrKeyMissing or compat.ErrNotFinalized.
func (i *Import) Add(o ImportObject) (added bool, _ error) {
	// Commit would refuse the object too, but only after it has added the earlier objects.
	if err := i.state.server.cfg.Format.CheckFields(&o); err != nil {
		return false, err
	}

	// Apply the encrypted form, because that form is larger and counts toward the limits.
	var stored ImportObject
	encoded, err := json.Marshal(o, i.state.encryptSecrets)
	if err == nil {
		err = decodeStrict(encoded, &stored)
	}
	if err != nil {
		return false, fmt.Errorf("encode object: %w", err)
	}
	if message.Size(len(encoded)) > maxImportObjectSize {
		return false, rejection.New(rejection.Invalid,
			fmt.Sprint("the object is larger than ", maxImportObjectSize))
	}

	added, rejected := i.trial.importObject(stored, i.at)
	if rejected != nil {
		return false, rejected
	}

	if added {
		if len(i.batches) == 0 || i.lastBatchBytes >= importBatchBytes {
			i.batches, i.lastBatchBytes = append(i.batches, nil), 0
		}
		last := &i.batches[len(i.batches)-1]
		*last, i.lastBatchBytes = append(*last, o), i.lastBatchBytes+len(encoded)
	}
	return added, nil
}

// Commit adds the objects to the cluster in order, one small command at a time. After each command,
// it calls onProgress with the number of objects so far. After an error, the objects up to some
// point have been added. A rejection means that the state has changed since BeginImport.
func (i *Import) Commit(ctx context.Context, onProgress func(count int)) error {
	count := 0
	for _, batch := range i.batches {
		result, err := i.state.propose(ctx, "import_objects", importCommand{batch, i.at})
		if err == nil {
			err, _ = result.(error)
		}
		if err != nil {
			return err
		}
		count += len(batch)
		onProgress(count)
	}
	i.state.waitForChangePropagation(ctx)
	return nil
}
