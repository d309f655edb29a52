package message

import (
	"fmt"
	"strings"
)

// MaxNameLen is how many characters the name of an account, a plan or an operator may have.
const MaxNameLen = 64

// NameRule says what ValidName checks, for whoever breaks it.
const NameRule = "must be 1 to 64 of a-z, 0-9, '.', '_' and '-', starting with a letter or digit"

// ValidName reports whether a text can be such a name. Names appear in paths, logs and metrics,
// so they have only characters that need no quoting anywhere.
func ValidName(name string) bool {
	const alnum = "abcdefghijklmnopqrstuvwxyz0123456789"
	return name != "" && len(name) <= MaxNameLen && strings.Trim(name, alnum+"._-") == "" &&
		strings.Contains(alnum, name[:1])
}

// AccountName is the name of an account as people and programs outside write it. Only
// ParseAccountName makes one, so it is valid or, as its zero value, no name.
type AccountName struct{ name string }

// ParseAccountName reads a name that comes from outside. Every such text goes through it: what it
// refuses, such as an AccountID with a number, names no account.
func ParseAccountName(text string) (name AccountName, ok bool) {
	if !ValidName(text) {
		return AccountName{}, false
	}
	return AccountName{text}, true
}

func (n AccountName) String() string { return n.name }

// ID returns the id of the nth account of this name, from 1. The accounts before it were deleted.
// This is the only way from a name to an id.
func (n AccountName) ID(generation int) AccountID {
	if generation <= 1 {
		return AccountID(n.name)
	}
	return AccountID(fmt.Sprint(n.name, "~", generation))
}

// AccountID is what messages, counts and keys have of their account. It is never used again: the
// first account of a name has the name itself, and the nth has NAME~n.
type AccountID string

// Name returns the name that the account has outside.
func (id AccountID) Name() AccountName {
	name, _, _ := strings.Cut(string(id), "~")
	return AccountName{name}
}
