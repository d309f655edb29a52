package fence

import (
	"fmt"
	"time"
)

const (
	RenewInterval = 5 * time.Second  // how often a node of the group renews the mark
	LeaseTimeout  = 15 * time.Second // after that, nobody uses the copy that the group follows
	// MaxLag is what a copy may lack without an operator's decision. The logs keep messages for
	// a minute after the database has them, and give them to it again. The last mark in a copy may
	// be ten seconds old when that is parted from the others.
	MaxLag = 45 * time.Second
)

// State is what the group knows of its database. Its times are in ms of cluster time.
type State struct {
	DatabaseID     string `json:"database_id"`   // the ID of the one that the group follows
	Address        string `json:"address"`       // where a node found it first; for operators
	Epoch          uint64 `json:"epoch"`         // the last one that was given out; 0: no database yet
	ConfirmedEpoch uint64 `json:"written_epoch"` // the last one that a node has read in this copy
	LastUsedAt     uint64 `json:"used_at"`       // when a node last used the copy

	Restored bool `json:"restored"`        // from a backup, and has met no database since
	Paused   bool `json:"delivery_paused"` // nothing is sent until an operator releases the messages
}

// Database is what a node finds in a database.
type Database struct {
	ID      string `json:"id"` // from the server; empty if it does not say
	Address string `json:"address"`
	Epoch   uint64 `json:"epoch"` // 0: the group has never used this database
	// NotFromBackup means that this is surely no backup: the server has run since it got the mark, or the
	// database has nothing to send.
	NotFromBackup bool `json:"live"`
}

// Claim is a node's question whether it may use a copy.
type Claim struct {
	Database
	FromOtherCluster bool `json:"foreign"` // it was another group's until now
	Forced           bool `json:"adopt"`   // an operator wants the group to follow this copy
}

// Rejection says to operators why a copy is refused.
type Rejection string

func (r Rejection) Error() string { return string(r) }

// ErrEpochUnconfirmed is the rejection of a copy that lacks nothing but the last mark, which no node has read
// in any copy yet. It is no evidence of a second copy, and lasts for Silence at most.
const ErrEpochUnconfirmed Rejection = "the cluster has not yet confirmed that this is its current database"

// MayBeCurrent reports whether a copy may be the one that the group follows, as far as this is known
// here. The last mark may just be on its way there.
func (s *State) MayBeCurrent(db Database) bool {
	return !s.Restored && s.Epoch > 0 && db.ID == s.DatabaseID && db.Epoch >= s.ConfirmedEpoch
}

// isCurrent reports whether a copy has the last mark. Only one can have it, as only the node that
// was given a mark writes it.
func (s *State) isCurrent(db Database) bool { return db.ID == s.DatabaseID && db.Epoch >= s.Epoch }

// Evaluate says why a claim is refused at a given cluster time, or whether messages are held if it is
// not.
func (s *State) Evaluate(now uint64, c Claim) (pause bool, rejection Rejection) {
	lag := time.Duration(s.ConfirmedEpoch-min(c.Epoch, s.ConfirmedEpoch)) * time.Millisecond
	staleDatabase := c.Epoch > 0 && lag > MaxLag
	staleCluster := c.Epoch > s.Epoch+millis(MaxLag) // the group is older than its database
	switch {
	case c.Forced, s.Epoch == 0, s.isCurrent(c.Database):
	case s.MayBeCurrent(c.Database) && now < s.LastUsedAt+millis(LeaseTimeout):
		return false, ErrEpochUnconfirmed
	case staleDatabase, now < s.LastUsedAt+millis(LeaseTimeout):
		text := "the cluster follows another copy of the database, on " + s.Address
		if c.Epoch > 0 && lag > 0 {
			lag = max(lag.Round(time.Second), time.Second)
			text += fmt.Sprintf("; this one lacks the last %v of it", lag)
		}
		return false, Rejection(text)
	}
	return staleDatabase || !c.NotFromBackup && (s.Restored || staleCluster || c.FromOtherCluster), ""
}

// Apply carries out a claim at a given cluster time. If it is not refused, the group follows the
// copy and gives out a new mark, which the node must write.
func (s *State) Apply(now uint64, c Claim) (epoch uint64, rejection Rejection) {
	pause, rejection := s.Evaluate(now, c)
	if rejection != "" {
		return 0, rejection
	}
	if s.Address == "" || !s.isCurrent(c.Database) {
		s.Address = c.Address
	}
	// While nobody uses the database, a copy comes to lack nothing.
	elapsed := min(now-min(s.LastUsedAt, now), millis(LeaseTimeout))
	s.Epoch = max(s.Epoch, c.Epoch) + max(elapsed, 1)
	s.DatabaseID, s.ConfirmedEpoch, s.LastUsedAt = c.ID, c.Epoch, now
	s.Restored, s.Paused = false, s.Paused || pause
	return s.Epoch, ""
}

func millis(d time.Duration) uint64 { return uint64(d.Milliseconds()) }
