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
	Key     string `json:"key,omitzero"`
	Where   string `json:"where,omitzero"` // file:line, or the name of the environment variable
	Message string `json:"reason"`         // what is wrong and what to do; contains no secret

	Line       int  `json:"-"` // of the key's value, from 1; 0 means all of it
	Credential bool `json:"-"` // one of systemd's credentials cannot be read; see IsCredential
	Alone      bool `json:"-"` // the problem does not depend on other keys
	Missing    bool `json:"-"` // the appliance can start, but without a part
}

func (p Problem) String() string {
	var parts []string
	for _, part := range []string{p.Where, p.Key, p.Message} {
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

// Join adds the problems in more to those in err. It leaves out problems that may only be
// consequences of those in err, because a key of the same section is wrong.
func Join(err, more error) error {
	var known, found Problems
	if err != nil && !errors.As(err, &known) || !errors.As(more, &found) {
		return cmp.Or(err, more)
	}
	all := slices.Clone(known)
	for _, p := range found {
		if !slices.ContainsFunc(known, p.mayFollow) {
			all = append(all, p)
		}
	}
	return all.err()
}

func (p Problem) mayFollow(from Problem) bool {
	end := strings.LastIndexByte(from.Key, '.')
	return from.Key == "" || from.Key == p.Key || !p.Alone && end > 0 && strings.Contains(p.Key+" "+p.Message, from.Key[:end+1])
}

// Split separates the problems for which is returns true from all others.
func Split(err error, is func(Problem) bool) (found Problems, rest error) {
	var all, others Problems
	if !errors.As(err, &all) {
		return nil, err
	}
	for _, p := range all {
		if is(p) {
			found = append(found, p)
		} else {
			others = append(others, p)
		}
	}
	return found, others.err()
}

// err returns nil for an empty list, because an empty Problems would not be nil as an error.
func (p Problems) err() error {
	if len(p) == 0 {
		return nil
	}
	return p
}

func (p *Problems) add(where, key, format string, args ...any) {
	*p = append(*p, Problem{Where: where, Key: key, Message: fmt.Sprintf(format, args...)})
}

func (p Problems) locate(s Sources) Problems {
	for i := range p {
		key := p[i].Key
		p[i].Where = cmp.Or(p[i].Where, s.where[lineOf(key, p[i].Line)], s.where[key])
		if rest, ofSender := strings.CutPrefix(key, sendersKey+"."); ofSender {
			name, _, _ := strings.Cut(rest, ".") // where the sender begins, if it lacks the key
			p[i].Where = cmp.Or(p[i].Where, s.where[join(sendersKey, name)])
		}
	}
	return p
}
