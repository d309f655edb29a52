package config

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// Problem is something that is wrong with a configuration.
type Problem struct {
	// Key is for example buffer.capacity, and empty if the problem is the whole file.
	Key      string `json:"key,omitzero"`
	Location string `json:"where,omitzero"` // file:line, or the name of the environment variable
	Message  string `json:"reason"`         // what is wrong and what to do; contains no secret

	Line                 int  `json:"-"` // of the key's value, from 1; 0 means all of it
	UnreadableCredential bool `json:"-"` // one of systemd's credentials cannot be read; see IsCredentialError
	Independent          bool `json:"-"` // the problem does not depend on other keys
	DisablesComponent    bool `json:"-"` // the appliance can start, but without a part
}

func (p Problem) String() string {
	var parts []string
	for _, part := range []string{p.Location, p.Key, p.Message} {
		if part != "" {
			parts = append(parts, part)
		}
	}
	return strings.Join(parts, ": ")
}

// Problems is the error of Load, Validate and ReadSecrets. It lists everything that is wrong.
type Problems []Problem

func (p Problems) Error() string {
	lines := make([]string, len(p))
	for i, problem := range p {
		lines[i] = problem.String()
	}
	return strings.Join(lines, "\n")
}

// JoinProblems adds the problems in more to those in err. It leaves out problems that may only be
// consequences of those in err, because a key of the same section is wrong.
func JoinProblems(err, newErr error) error {
	var existing, added Problems
	if err != nil && !errors.As(err, &existing) || !errors.As(newErr, &added) {
		return cmp.Or(err, newErr)
	}
	all := slices.Clone(existing)
	for _, p := range added {
		if !slices.ContainsFunc(existing, p.mayBeCausedBy) {
			all = append(all, p)
		}
	}
	return all.asError()
}

func (p Problem) mayBeCausedBy(cause Problem) bool {
	lastDot := strings.LastIndexByte(cause.Key, '.')
	return cause.Key == "" || cause.Key == p.Key || !p.Independent && lastDot > 0 && strings.Contains(p.Key+" "+p.Message, cause.Key[:lastDot+1])
}

// SplitProblems separates the problems for which is returns true from all others.
func SplitProblems(err error, match func(Problem) bool) (matched Problems, rest error) {
	var all, others Problems
	if !errors.As(err, &all) {
		return nil, err
	}
	for _, p := range all {
		if match(p) {
			matched = append(matched, p)
		} else {
			others = append(others, p)
		}
	}
	return matched, others.asError()
}

// asError returns nil for an empty list, because an empty Problems would not be nil as an error.
func (p Problems) asError() error {
	if len(p) == 0 {
		return nil
	}
	return p
}

func (p *Problems) add(location, key, format string, args ...any) {
	*p = append(*p, Problem{Location: location, Key: key, Message: fmt.Sprintf(format, args...)})
}

func (p Problems) withLocations(s Sources) Problems {
	for i := range p {
		key := p[i].Key
		p[i].Location = cmp.Or(p[i].Location, s.keyLocations[lineKey(key, p[i].Line)], s.keyLocations[key])
		if rest, isProviderKey := strings.CutPrefix(key, providersKey+"."); isProviderKey {
			name, _, _ := strings.Cut(rest, ".") // where the sender begins, if it lacks the key
			p[i].Location = cmp.Or(p[i].Location, s.keyLocations[joinKey(providersKey, name)])
		}
	}
	return p
}
