package fence

import (
	"fmt"
	"time"
)

const (
	RenewEvery = 5 * time.Second  // how often a node of the group renews the mark
	Silence    = 15 * time.Second // after that, nobody uses the copy that the group follows
	// Tolerated is what a copy may lack without an operator's decision. The logs keep messages for
	// a minute after the database has them, and give them to it again. The last mark in a copy may
	// be ten seconds old when that is parted from the others.
	Tolerated = 45 * time.Second
)

// State is what the group knows of its database. Its times are in ms of cluster time.
type State struct {
	Copy    string `json:"database_id"`   // the ID of the one that the group follows
	Address string `json:"address"`       // where a node found it first; for operators
	Mark    uint64 `json:"epoch"`         // the last one that was given out; 0: no database yet
	Written uint64 `json:"written_epoch"` // the last one that a node has read in this copy
	At      uint64 `json:"used_at"`       // when a node last used the copy

	Restored bool `json:"restored"`        // from a backup, and has met no database since
	Held     bool `json:"delivery_paused"` // nothing is sent until an operator releases the messages
}

// Copy is what a node finds in a database.
type Copy struct {
	ID      string `json:"id"` // from the server; empty if it does not say
	Address string `json:"address"`
	Mark    uint64 `json:"epoch"` // 0: the group has never used this database
	// Live means that this is surely no backup: the server has run since it got the mark, or the
	// database has nothing to send.
	Live bool `json:"live"`
}

// Claim is a node's question whether it may use a copy.
type Claim struct {
	Copy
	Foreign bool `json:"foreign"` // it was another group's until now
	Told    bool `json:"adopt"`   // an operator wants the group to follow this copy
}

// Refusal says to operators why a copy is refused.
type Refusal string

func (r Refusal) Error() string { return string(r) }

// MarkMissing is the rejection of a copy that lacks nothing but the last mark, which no node has read
// in any copy yet. It is no evidence of a second copy, and lasts for Silence at most.
const MarkMissing Refusal = "the cluster has not yet confirmed that this is its current database"

// Follows reports whether a copy may be the one that the group follows, as far as this is known
// here. The last mark may just be on its way there.
func (s *State) Follows(c Copy) bool {
	return !s.Restored && s.Mark > 0 && c.ID == s.Copy && c.Mark >= s.Written
}

// isFollowed reports whether a copy has the last mark. Only one can have it, as only the node that
// was given a mark writes it.
func (s *State) isFollowed(c Copy) bool { return c.ID == s.Copy && c.Mark >= s.Mark }

// Judge says why a claim is refused at a given cluster time, or whether messages are held if it is
// not.
func (s *State) Judge(now uint64, c Claim) (hold bool, refusal Refusal) {
	lacks := time.Duration(s.Written-min(c.Mark, s.Written)) * time.Millisecond
	older := c.Mark > 0 && lacks > Tolerated
	stale := c.Mark > s.Mark+ms(Tolerated) // the group is older than its database
	switch {
	case c.Told, s.Mark == 0, s.isFollowed(c.Copy):
	case s.Follows(c.Copy) && now < s.At+ms(Silence):
		return false, MarkMissing
	case older, now < s.At+ms(Silence):
		text := "the cluster follows another copy of the database, on " + s.Address
		if c.Mark > 0 && lacks > 0 {
			lacks = max(lacks.Round(time.Second), time.Second)
			text += fmt.Sprintf("; this one lacks the last %v of it", lacks)
		}
		return false, Refusal(text)
	}
	return older || !c.Live && (s.Restored || stale || c.Foreign), ""
}

// Apply carries out a claim at a given cluster time. If it is not refused, the group follows the
// copy and gives out a new mark, which the node must write.
func (s *State) Apply(now uint64, c Claim) (mark uint64, refusal Refusal) {
	hold, refusal := s.Judge(now, c)
	if refusal != "" {
		return 0, refusal
	}
	if s.Address == "" || !s.isFollowed(c.Copy) {
		s.Address = c.Address
	}
	// While nobody uses the database, a copy comes to lack nothing.
	used := min(now-min(s.At, now), ms(Silence))
	s.Mark = max(s.Mark, c.Mark) + max(used, 1)
	s.Copy, s.Written, s.At = c.ID, c.Mark, now
	s.Restored, s.Held = false, s.Held || hold
	return s.Mark, ""
}

func ms(d time.Duration) uint64 { return uint64(d.Milliseconds()) }
