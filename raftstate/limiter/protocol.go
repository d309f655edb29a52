package limiter

// Report is the part of a Request that concerns one account: the node's usage and its demand.
type Report struct {
	Account     string `json:"account"`
	Spent       int64  `json:"spent,omitzero"`     // tokens spent since the last report
	Held        int64  `json:"leased,omitzero"`    // unspent tokens, including Reserved
	Reserved    int64  `json:"in_use,omitzero"`    // tokens of messages being accepted
	Needed      int64  `json:"wanted,omitzero"`    // messages waiting for a token
	Prefetch    int64  `json:"prefetch,omitzero"`  // tokens that will be needed soon
	WantedSlots int64  `json:"slots,omitzero"`     // the concurrency that the node requests
	InFlight    int64  `json:"in_flight,omitzero"` // admitted requests that have not finished
}

// Request is a node's lease request to the cluster. Each process numbers its requests (Seq) within
// a session. A Request with Seq 0 opens a new session.
type Request struct {
	Node    uint16   `json:"node"`
	Session uint64   `json:"session"`
	Seq     uint64   `json:"seq,omitzero"`
	Nonce   uint64   `json:"nonce,omitzero"` // with Seq 0: identifies the process
	Reports []Report `json:"entries,omitempty"`

	// ReachableNodes lists the nodes that the leader can reach; the leader fills it in. The tokens
	// available for prefetching are divided by the number of these nodes. The leases of unreachable
	// nodes cannot be reclaimed, and have to expire.
	ReachableNodes []uint16 `json:"reachable,omitempty"`
}

// Grant is the cluster's response to one Report.
type Grant struct {
	Tokens int64  `json:"tokens,omitzero"` // added to the node's tokens
	Slots  int64  `json:"slots,omitzero"`  // the node's new total
	Reason Reason `json:"reason,omitzero"` // why Tokens < Report.Needed
	// RetryAfterMillis is the time until the next token, if too few were granted.
	RetryAfterMillis int64 `json:"wait_ms,omitzero"`
	Remaining        int64 `json:"remaining,omitzero"` // left in the window, cluster-wide
	BucketLevel      int64 `json:"level,omitzero"`     // left in the bucket, cluster-wide
	// ResetMillis is the time until the first counted tokens leave the window, or 0 if none are
	// counted.
	ResetMillis       int64 `json:"reset,omitzero"`
	SlotsOnOtherNodes int64 `json:"remote_slots,omitzero"`

	// CrossedThresholds lists the quota thresholds, in percent, that the usage has just reached.
	// Each crossing is reported once.
	CrossedThresholds []int64 `json:"thresholds_reached,omitempty"`
}

// Response is the cluster's response to a Request. If Session differs from the request's, the node
// has a newer session, and the request was not applied. In the response to a request with Seq 0,
// Seq holds the session's nonce.
type Response struct {
	Session uint64  `json:"session"`
	Seq     uint64  `json:"seq"`
	Grants  []Grant `json:"grants,omitempty"`
}

// matches reports whether r is a valid response to req.
func (r *Response) matches(req *Request) bool {
	if r.Session != req.Session || req.Seq == 0 {
		return true // such a response carries no grants, only a session number
	}
	return r.Seq == req.Seq && len(r.Grants) == len(req.Reports)
}
