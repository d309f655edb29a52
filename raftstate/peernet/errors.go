package peernet

import "errors"

// Error is the answer of a node that could not do what it was asked.
type Error struct {
	Code   string     `json:"code"` // stable: callers compare it
	Detail string     `json:"detail"`
	Backup BackupInfo `json:"backup,omitzero"` // with CodeNoState: Config.Backup of the node
}

// BackupInfo describes the state that an empty node brings from a backup. The zero value means that
// there is none.
type BackupInfo struct {
	Index     uint64 `json:"index"`      // of the last entry: the newer of two states has the higher one
	ClusterID string `json:"cluster_id"` // names the accounts in it
}

func (e *Error) Error() string { return e.Detail + " (" + e.Code + ")" }

func NewError(code, detail string) error { return &Error{Code: code, Detail: detail} }

// CodeOf returns the code of an *Error, and an empty string for any other error.
func CodeOf(err error) (code string) {
	if e, ok := errors.AsType[*Error](err); ok {
		code = e.Code
	}
	return code
}

// The codes of this package.
const (
	CodeInternal     = "internal"      // the handler failed
	CodeUnknownRPC   = "unknown_call"  // the node runs an older version, or is still starting
	CodeNoState      = "empty"         // the node has no state, and waits to join a group
	CodeOtherCluster = "other_cluster" // the two nodes belong to different groups
	codeWrongNode    = "wrong_node"
	codeNotMember    = "not_member"
)

// ErrUnreachable means that the node did not answer. It may have done what it was asked.
var ErrUnreachable = errors.New("node cannot be reached")

// ErrTLSMismatch comes with ErrUnreachable if something answers at the node's address, but one side
// does not accept the other's certificate, or only one of them uses TLS. So the node may well be
// there.
var ErrTLSMismatch = errors.New("something answers there, and the two can't agree on TLS")
