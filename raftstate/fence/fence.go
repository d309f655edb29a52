package fence

import (
	"fmt"
	"time"
)

const (
	// RenewInterval is how often a node claims a new epoch while the database is in use.
	RenewInterval = 5 * time.Second
	// LeaseTimeout is how long after the last claim the current database still counts as in use.
	LeaseTimeout = 15 * time.Second
	// MaxLag is how far a copy may lag and still become current without an operator's decision.
	// Each WAL retains messages for a minute after they were stored, and drains them again if the
	// database has lost them. MaxLag is shorter than that minute, because a copy's last epoch may
	// already be ten seconds old when the copy diverges.
	MaxLag = 45 * time.Second
)

// State is the replicated fencing state. Times are in ms of cluster time.
type State struct {
	// DatabaseID is the Database.ID of the current database.
	DatabaseID string `json:"database_id"`
	// Address is where a node first connected to the current database. It is used in messages.
	Address string `json:"address"`
	// Epoch is the latest epoch issued, or 0 if no database has been claimed yet.
	Epoch uint64 `json:"epoch"`
	// ConfirmedEpoch is the latest epoch that a node has read back from the current database.
	ConfirmedEpoch uint64 `json:"written_epoch"`
	// LastUsedAt is the time of the last successful claim.
	LastUsedAt uint64 `json:"used_at"`

	// Restored means that the cluster was restored from a backup and has not claimed a database
	// since.
	Restored bool `json:"restored"`
	// Paused means that no messages are sent until an operator resumes delivery.
	Paused bool `json:"delivery_paused"`
}

// Database describes the copy of the database that a node is connected to.
type Database struct {
	ID      string `json:"id"` // identifies the server; empty if unavailable
	Address string `json:"address"`
	Epoch   uint64 `json:"epoch"` // 0 if the cluster has never used this database
	// NotFromBackup means that delivery is safe because the database is certainly not a restored
	// backup: the server has run continuously since the epoch was written. It is also set if the
	// database has no pending messages.
	NotFromBackup bool `json:"live"`
}

// Claim is a node's request to use a copy of the database.
type Claim struct {
	Database
	FromOtherCluster bool `json:"foreign"` // the database belonged to another cluster until now
	Forced           bool `json:"adopt"`   // an operator has adopted this copy
}

// Rejection is an error that explains to operators why a claim was rejected. The empty Rejection
// means that the claim was accepted.
type Rejection string

func (r Rejection) Error() string { return string(r) }

// ErrEpochUnconfirmed rejects a copy that lacks only the latest epoch, which no node has read back
// from any copy yet. It does not indicate a second copy, and lasts for at most LeaseTimeout.
const ErrEpochUnconfirmed Rejection = "the cluster has not yet confirmed that this is its current database"

// MayBeCurrent reports whether db may be the current database, according to s. db does not need to
// have the latest epoch, whose write may still be in flight.
func (s *State) MayBeCurrent(db Database) bool {
	return !s.Restored && s.Epoch > 0 && db.ID == s.DatabaseID && db.Epoch >= s.ConfirmedEpoch
}

// isCurrent reports whether db has the latest epoch. Only one copy can have it, because only the
// node that was issued an epoch writes it.
func (s *State) isCurrent(db Database) bool { return db.ID == s.DatabaseID && db.Epoch >= s.Epoch }

// Evaluate decides a claim at cluster time now, without changing the state. It returns the reason
// if the claim is rejected. Otherwise pause reports whether delivery must be paused.
func (s *State) Evaluate(now uint64, c Claim) (pause bool, rejection Rejection) {
	lag := time.Duration(s.ConfirmedEpoch-min(c.Epoch, s.ConfirmedEpoch)) * time.Millisecond
	staleDatabase := c.Epoch > 0 && lag > MaxLag
	// The cluster's state is older than the database.
	staleCluster := c.Epoch > s.Epoch+millis(MaxLag)
	switch {
	case c.Forced, s.Epoch == 0, s.isCurrent(c.Database):
	case s.MayBeCurrent(c.Database) && now < s.LastUsedAt+millis(LeaseTimeout):
		return false, ErrEpochUnconfirmed
	case staleDatabase, now < s.LastUsedAt+millis(LeaseTimeout):
		text := "the cluster uses another copy of the database, on " + s.Address
		if c.Epoch > 0 && lag > 0 {
			lag = max(lag.Round(time.Second), time.Second)
			text += fmt.Sprintf("; this copy is behind by %v", lag)
		}
		return false, Rejection(text)
	}
	return staleDatabase || !c.NotFromBackup && (s.Restored || staleCluster || c.FromOtherCluster), ""
}

// Apply applies a claim at cluster time now. Unless the claim is rejected, its database becomes
// current and Apply issues a new epoch, which the claiming node must write to the database.
func (s *State) Apply(now uint64, c Claim) (epoch uint64, rejection Rejection) {
	pause, rejection := s.Evaluate(now, c)
	if rejection != "" {
		return 0, rejection
	}
	if s.Address == "" || !s.isCurrent(c.Database) {
		s.Address = c.Address
	}
	// Epochs advance only while the database is in use, so idle time does not count as lag.
	elapsed := min(now-min(s.LastUsedAt, now), millis(LeaseTimeout))
	s.Epoch = max(s.Epoch, c.Epoch) + max(elapsed, 1)
	s.DatabaseID, s.ConfirmedEpoch, s.LastUsedAt = c.ID, c.Epoch, now
	s.Restored, s.Paused = false, s.Paused || pause
	return s.Epoch, ""
}

func millis(d time.Duration) uint64 { return uint64(d.Milliseconds()) }
