package limiter

// Report is what a node reports about one account, and what it needs for it.
type Report struct {
	Account     string `json:"account"`
	Spent       int64  `json:"spent,omitzero"`     // accepted since the last report
	Held        int64  `json:"leased,omitzero"`    // tokens that it still has, with the busy ones
	Reserved    int64  `json:"in_use,omitzero"`    // tokens of messages that are being accepted now
	Needed      int64  `json:"wanted,omitzero"`    // messages that wait for a token now
	Prefetch    int64  `json:"prefetch,omitzero"`  // tokens that will be needed soon
	WantedSlots int64  `json:"slots,omitzero"`     // how many requests it wants to admit at once
	InFlight    int64  `json:"in_flight,omitzero"` // how many it has admitted that have not ended
}

// Request is what a node sends to the group. That with Seq 0 opens the session.
type Request struct {
	Node    uint16   `json:"node"`
	Session uint64   `json:"session"`
	Seq     uint64   `json:"seq,omitzero"`
	Nonce   uint64   `json:"nonce,omitzero"` // with Seq 0: tells apart who opens the same session
	Reports []Report `json:"entries,omitempty"`

	// ReachableNodes are the nodes that answer the leader, which fills it in. Each gets a share of the stock.
	// What other nodes hold has to run out, as nobody can ask them to give it back.
	ReachableNodes []uint16 `json:"reachable,omitempty"`
}

// Grant is the group's answer to an Entry.
type Grant struct {
	Tokens            int64  `json:"tokens,omitzero"`       // in addition to those that the node has
	Slots             int64  `json:"slots,omitzero"`        // with those that the node has
	Reason            Reason `json:"reason,omitzero"`       // why there are fewer tokens than Entry.Want
	RetryAfterMillis  int64  `json:"wait_ms,omitzero"`      // ms until the next token, if there are fewer
	Remaining         int64  `json:"remaining,omitzero"`    // tokens left in the window, for any node
	BucketLevel       int64  `json:"level,omitzero"`        // tokens left in the bucket, for any node
	ResetMillis       int64  `json:"reset,omitzero"`        // ms until tokens come back; 0 if none are spent
	SlotsOnOtherNodes int64  `json:"remote_slots,omitzero"` // slots that other nodes have

	// CrossedThresholds has the stages of a quota that its use has just come to, in percent. Each is told
	// once.
	CrossedThresholds []int64 `json:"thresholds_reached,omitempty"`
}

// Response is the group's answer to a Request. If Session is not that of the request, the node has a
// newer one, and the request was not carried out. The answer to a request with Seq 0 has the
// session's nonce as its Seq.
type Response struct {
	Session uint64  `json:"session"`
	Seq     uint64  `json:"seq"`
	Grants  []Grant `json:"grants,omitempty"`
}

// matches reports whether a can be the answer to q.
func (r *Response) matches(req *Request) bool {
	if r.Session != req.Session || req.Seq == 0 {
		return true // it only names a session
	}
	return r.Seq == req.Seq && len(r.Grants) == len(req.Reports)
}
