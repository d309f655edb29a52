package limiter

// Entry is what a node reports about one account, and what it needs for it.
type Entry struct {
	Account  string `json:"account"`
	Spent    int64  `json:"spent,omitzero"`     // accepted since the last report
	Held     int64  `json:"leased,omitzero"`    // tokens that it still has, with the busy ones
	Busy     int64  `json:"in_use,omitzero"`    // tokens of messages that are being accepted now
	Want     int64  `json:"wanted,omitzero"`    // messages that wait for a token now
	Ahead    int64  `json:"prefetch,omitzero"`  // tokens that will be needed soon
	Slots    int64  `json:"slots,omitzero"`     // how many requests it wants to admit at once
	InFlight int64  `json:"in_flight,omitzero"` // how many it has admitted that have not ended
}

// Request is what a node sends to the group. That with Seq 0 opens the session.
type Request struct {
	Node    uint16  `json:"node"`
	Session uint64  `json:"session"`
	Seq     uint64  `json:"seq,omitzero"`
	Nonce   uint64  `json:"nonce,omitzero"` // with Seq 0: tells apart who opens the same session
	Entries []Entry `json:"entries,omitempty"`

	// Here are the nodes that answer the leader, which fills it in. Each gets a share of the stock.
	// What other nodes hold has to run out, as nobody can ask them to give it back.
	Here []uint16 `json:"reachable,omitempty"`
}

// Grant is the group's answer to an Entry.
type Grant struct {
	Tokens    int64  `json:"tokens,omitzero"`       // in addition to those that the node has
	Slots     int64  `json:"slots,omitzero"`        // with those that the node has
	Reason    Reason `json:"reason,omitzero"`       // why there are fewer tokens than Entry.Want
	Wait      int64  `json:"wait_ms,omitzero"`      // ms until the next token, if there are fewer
	Remaining int64  `json:"remaining,omitzero"`    // tokens left in the window, for any node
	Level     int64  `json:"level,omitzero"`        // tokens left in the bucket, for any node
	Reset     int64  `json:"reset,omitzero"`        // ms until tokens come back; 0 if none are spent
	Elsewhere int64  `json:"remote_slots,omitzero"` // slots that other nodes have

	// Reached has the stages of a quota that its use has just come to, in percent. Each is told
	// once.
	Reached []int64 `json:"thresholds_reached,omitempty"`
}

// Answer is the group's answer to a Request. If Session is not that of the request, the node has a
// newer one, and the request was not carried out. The answer to a request with Seq 0 has the
// session's nonce as its Seq.
type Answer struct {
	Session uint64  `json:"session"`
	Seq     uint64  `json:"seq"`
	Grants  []Grant `json:"grants,omitempty"`
}

// fits reports whether a can be the answer to q.
func (a *Answer) fits(q *Request) bool {
	if a.Session != q.Session || q.Seq == 0 {
		return true // it only names a session
	}
	return a.Seq == q.Seq && len(a.Grants) == len(q.Entries)
}
