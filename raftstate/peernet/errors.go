package peernet

import "errors"

// Error is an error response from a node.
type Error struct {
	Code   string `json:"code"` // a stable identifier that callers may compare
	Detail string `json:"detail"`
	// RestoredBackup describes the restored backup that the responding node holds (that node's
	// Config.RestoredBackup). The field is set only if Code is CodeNoRaftState.
	RestoredBackup BackupInfo `json:"backup,omitzero"`
	// Versions describes the responding node. The field is set only if Code is CodeNoRaftState or
	// CodeIncompatible.
	Versions Versions `json:"versions,omitzero"`
}

// BackupInfo describes the backup that was restored on a node that has no Raft state yet. The zero
// value means that there is no backup.
type BackupInfo struct {
	LastRaftIndex uint64 `json:"index"`      // the backup's last Raft index; higher means newer
	ClusterID     string `json:"cluster_id"` // the cluster that the backup was taken from
}

func (e *Error) Error() string { return e.Detail + " (" + e.Code + ")" }

// NewError returns an *Error with the given code and detail.
func NewError(code, detail string) error { return &Error{Code: code, Detail: detail} }

// CodeOf returns the code of the *Error in err's chain, or "" if there is none.
func CodeOf(err error) (code string) {
	if e, ok := errors.AsType[*Error](err); ok {
		code = e.Code
	}
	return code
}

// The error codes that this package returns. Handlers may define their own.
const (
	CodeInternal = "internal" // the handler failed
	// No handler for the RPC: the node is older or still starting.
	CodeUnknownRPC   = "unknown_rpc"
	CodeNoRaftState  = "no_raft_state" // the node has no Raft state and is waiting to join
	CodeOtherCluster = "other_cluster" // the two nodes belong to different clusters
	CodeIncompatible = "incompatible"  // one node cannot run at the other's format version
	codeWrongNode    = "wrong_node"
	codeNotMember    = "not_member"
)

// ErrUnreachable means one of two things:
//
//   - The node rejected the request without running a handler.
//   - The node did not respond. It may still have executed the request, if only the response was
//     lost.
var ErrUnreachable = errors.New("node is unreachable")

// ErrTLSMismatch means that a node's address accepts connections, but the TLS handshake fails.
// Either one side rejects the other's certificate, or only one side uses TLS. An error that wraps
// ErrTLSMismatch also wraps ErrUnreachable, although the node may still be running.
var ErrTLSMismatch = errors.New("the address accepts connections, but the TLS handshake failed")
