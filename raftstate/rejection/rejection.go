// Package rejection defines the error with which the replicated state machines reject a command or
// a lookup. A rejected command has changed nothing, and every node rejects it for the same reason.
//
// Test for a kind with errors.Is(err, rejection.NotFound), and read the details with errors.As.
package rejection

import "strings"

// Kind is the reason for a rejection. It implements error so that it can be a target of errors.Is.
type Kind string

// The kinds of rejection. Their values appear in error messages.
const (
	Invalid       Kind = "invalid"   // the command fails validation
	NotFound      Kind = "not_found" // the object does not exist
	AlreadyExists Kind = "exists"    // the object to create already exists
	InUse         Kind = "in_use"    // the object to delete is still referenced
	// The maximum number of API keys or secrets has been reached.
	TooManyObjects Kind = "too_many"
	// The plan or an operator disallows the change.
	Forbidden Kind = "forbidden"
	// The replicated state has reached the cluster's limit.
	ClusterFull Kind = "cluster_full"
	// The command names a plan that does not exist.
	UnknownPlan     Kind = "unknown_tier"
	VersionMismatch Kind = "outdated" // the object is not at the expected version
	// The idempotency key belongs to another command.
	IdempotencyMismatch Kind = "idempotency_mismatch"
)

func (k Kind) Error() string { return string(k) }

// Error is a rejection. All of its text may be shown to the client that sent the command.
type Error struct {
	Kind   Kind
	Detail string
	Fields []InvalidField // the fields that fail validation, if any
}

// MaxFields is the number of invalid fields at which validation stops.
const MaxFields = 20

// InvalidField is a field of a command that fails validation.
type InvalidField struct {
	Name   string // the field's JSON name; the parts of a nested name are separated by slashes
	Detail string // the rule that the value breaks, such as "must not be empty"
}

// New returns a rejection of the given kind.
func New(kind Kind, detail string, fields ...InvalidField) *Error {
	return &Error{Kind: kind, Detail: detail, Fields: fields}
}

// Error formats e.Detail, e.Fields and e.Kind as one line.
func (e *Error) Error() string {
	text := e.Detail
	if len(e.Fields) > 0 {
		fieldDescriptions := make([]string, len(e.Fields))
		for i, field := range e.Fields {
			fieldDescriptions[i] = field.Name + " " + field.Detail
		}
		text = strings.TrimSuffix(text, ".") + ": " + strings.Join(fieldDescriptions, "; ")
	}
	return text + " (" + string(e.Kind) + ")"
}

// Is reports whether target is the rejection's Kind.
func (e *Error) Is(target error) bool { return target == e.Kind }
