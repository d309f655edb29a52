package table

import (
	"fmt"
	"sync/atomic"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// Ledger adds up the charges of several Maps, for each account and for the cluster. All amounts are
// in bytes. A Ledger is safe for concurrent readers as long as none of its Maps is being changed.
type Ledger struct {
	// ClusterLimit limits the charges of all accounts together. 0 means no limit.
	ClusterLimit int64

	accountLimit   func(account string) int64
	totalBytes     int64
	bytesByAccount map[string]int64
	scanCount      atomic.Uint64
}

// NewLedger returns an empty Ledger. accountLimit returns an account's limit, or 0 for no limit.
func NewLedger(accountLimit func(account string) int64) *Ledger {
	return &Ledger{accountLimit: accountLimit, bytesByAccount: map[string]int64{}}
}

// TotalBytes returns the sum of all charges.
func (l *Ledger) TotalBytes() int64 { return l.totalBytes }

// AccountBytes returns the sum of an account's charges.
func (l *Ledger) AccountBytes(account string) int64 { return l.bytesByAccount[account] }

// ScanCount returns how often one of the Ledger's Maps has been cloned or iterated over. Tests use
// the count to prove that a command does not visit the entries of other accounts.
func (l *Ledger) ScanCount() uint64 { return l.scanCount.Load() }

// limitCheck says which limits apply to a write; see the package comment.
type limitCheck int

const (
	checkLimits limitCheck = iota
	checkLimitsWithReserve
	checkNothing
)

// isExceeded reports whether charges of the given size exceed limit.
func (c limitCheck) isExceeded(bytes, limit int64) bool {
	if c == checkLimitsWithReserve {
		limit += limit / 4
	}
	return limit > 0 && bytes > limit
}

// checkGrowth returns a rejection if the account's charges may not increase by growth.
func (l *Ledger) checkGrowth(account string, growth int64, check limitCheck) *rejection.Error {
	if growth <= 0 || check == checkNothing {
		return nil
	}
	if limit := l.accountLimit(account); check.isExceeded(l.AccountBytes(account)+growth, limit) {
		return rejection.New(rejection.Forbidden, fmt.Sprintf("The account's endpoints and keys "+
			"would use more than the %s that its plan allows. Delete endpoints, or give them "+
			"fewer headers and event types.", message.Size(limit)))
	}
	if check.isExceeded(l.totalBytes+growth, l.ClusterLimit) {
		return rejection.New(rejection.ClusterFull, "The server has no space left for endpoints, "+
			"keys and accounts, so nothing was changed. Ask the operator to raise "+
			"rate_limiting.state_bytes.")
	}
	return nil
}

func (l *Ledger) add(account string, bytes int64) {
	l.totalBytes += bytes
	l.bytesByAccount[account] += bytes
	if l.bytesByAccount[account] == 0 {
		delete(l.bytesByAccount, account)
	}
}
