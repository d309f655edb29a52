package limiter

// AccountLeaseReport is the part of a lease Request that concerns one account. It says what the
// node has used for that account, and how much more the node wants.
type AccountLeaseReport struct {
	Account       string `json:"account"`
	SpentTokens   int64  `json:"spent,omitzero"`  // tokens spent since the node's previous report
	UnspentTokens int64  `json:"leased,omitzero"` // unspent tokens, including ReservedTokens
	// ReservedTokens is the part of UnspentTokens that is set aside for messages that the node is
	// currently accepting.
	ReservedTokens int64 `json:"in_use,omitzero"`
	// NeededTokens is the number of messages that are waiting for a token.
	NeededTokens   int64 `json:"wanted,omitzero"`
	PrefetchTokens int64 `json:"prefetch,omitzero"`  // tokens that the node expects to need soon
	WantedSlots    int64 `json:"slots,omitzero"`     // how many concurrency slots the node asks for
	InFlight       int64 `json:"in_flight,omitzero"` // admitted requests that have not finished

	// NeededLowTokens is like NeededTokens, for low-priority messages. NeededTokens excludes them.
	NeededLowTokens int64 `since:"2" json:"wanted_low,omitzero"`
	// HasLowDemand means that the node has recently had low-priority messages. Its PrefetchTokens
	// then must not come from the headroom, which other nodes may need.
	HasLowDemand bool `since:"2" json:"low_demand,omitzero"`
}

// Request is a node's lease request to the cluster. Each process numbers its requests (Seq) within
// a session. A Request with Seq 0 opens a new session.
type Request struct {
	Node    uint16 `json:"node"`
	Session uint64 `json:"session"`
	Seq     uint64 `json:"seq,omitzero"`
	// Nonce identifies the sending process. It is used only in a request that opens a session (Seq
	// is 0).
	Nonce   uint64               `json:"nonce,omitzero"`
	Reports []AccountLeaseReport `json:"entries,omitempty"`

	// ReachableNodes lists the nodes that the leader can reach. The leader fills in this field. The
	// cluster shares out the tokens for prefetching among these nodes. It cannot reclaim the lease
	// of any other node, and must wait for that lease to expire.
	ReachableNodes []uint16 `json:"reachable,omitempty"`
}

// LeaseGrant is the cluster's response to one AccountLeaseReport.
type LeaseGrant struct {
	Tokens           int64 `json:"tokens,omitzero"` // tokens to add to the node's lease
	ConcurrencySlots int64 `json:"slots,omitzero"`  // the node's new total number of slots
	// Reason says why Tokens is less than the AccountLeaseReport's NeededTokens.
	Reason RejectionReason `json:"reason,omitzero"`
	// RetryAfterMillis is the time until another token becomes available. It is set if fewer tokens
	// were granted than the node needs.
	RetryAfterMillis int64 `json:"wait_ms,omitzero"`
	// LowReason and LowRetryAfterMillis are like Reason and RetryAfterMillis, for NeededLowTokens.
	LowReason           RejectionReason `since:"2" json:"low_reason,omitzero"`
	LowRetryAfterMillis int64           `since:"2" json:"low_wait_ms,omitzero"`
	// Tokens left in the rate limit window, cluster-wide.
	RemainingTokens int64 `json:"remaining,omitzero"`
	// TokensInBucket is the number of tokens left in the account's cluster-wide token bucket.
	TokensInBucket int64 `json:"level,omitzero"`
	// WindowResetMillis is the time until the oldest spent tokens leave the sliding window, and so
	// stop counting toward the rate limit. It is 0 if the window holds no such tokens.
	WindowResetMillis int64 `json:"reset,omitzero"`
	SlotsOnOtherNodes int64 `json:"remote_slots,omitzero"`

	// CrossedQuotaPercents lists the quota thresholds, in percent, that the usage has just reached.
	// Each crossing is reported once.
	CrossedQuotaPercents []int64 `json:"thresholds_reached,omitempty"`
}

// Response is the cluster's response to a Request. If Response.Session differs from
// Request.Session, the cluster knows of a newer session for that node and did not apply the
// request. In the response to a request that opens a session (Request.Seq is 0), Response.Seq holds
// the session's nonce.
type Response struct {
	Session uint64       `json:"session"`
	Seq     uint64       `json:"seq"`
	Grants  []LeaseGrant `json:"grants,omitempty"`
}

// matchesRequest reports whether r is a valid response to req.
func (r *Response) matchesRequest(req *Request) bool {
	if r.Session != req.Session || req.Seq == 0 {
		return true // This response only announces a session number, so it has no grants to check.
	}
	return r.Seq == req.Seq && len(r.Grants) == len(req.Reports)
}
