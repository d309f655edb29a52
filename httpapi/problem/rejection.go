package problem

import (
	"errors"

	"forebay/raftstate/rejection"
	"forebay/wal/compat"
)

// codeByRejectionKind maps each reason for which the cluster can reject a Raft command to the
// problem code that clients receive.
var codeByRejectionKind = map[rejection.Kind]Code{
	rejection.Invalid:             Invalid,
	rejection.NotFound:            NotFound,
	rejection.AlreadyExists:       Exists,
	rejection.InUse:               InUse,
	rejection.TooManyObjects:      TooMany,
	rejection.Forbidden:           Forbidden,
	rejection.ClusterFull:         ClusterFull,
	rejection.UnknownPlan:         UnknownPlan,
	rejection.VersionMismatch:     Outdated,
	rejection.IdempotencyMismatch: IdempotencyMismatch,
}

// FromError finds or derives a Problem for err. If err's chain contains a Problem, FromError
// returns that Problem. Otherwise it converts a *rejection.Error or compat.ErrNotFinalized in the
// chain to a Problem. It returns false if the chain contains none of them.
func FromError(err error) (*Problem, bool) {
	if p, ok := errors.AsType[*Problem](err); ok {
		return p, true
	}
	if errors.Is(err, compat.ErrNotFinalized) {
		return New(Forbidden, "The request uses a feature that is not available until an operator "+
			"has upgraded all nodes and run `forebay upgrade finalize`."), true
	}
	rejected, ok := errors.AsType[*rejection.Error](err)
	if !ok {
		return nil, false
	}
	code, ok := codeByRejectionKind[rejected.Kind]
	if !ok {
		return Internal(err), true
	}
	p := New(code, rejected.Detail)
	for _, field := range rejected.Fields {
		p.Errors = append(p.Errors, FieldError{Pointer: "#/" + field.Name, Detail: field.Detail})
	}
	return p, true
}
