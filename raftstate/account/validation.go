package account

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// fields gathers the invalid fields of a command.
type fields []rejection.Field

func (f *fields) add(field, format string, args ...any) {
	*f = append(*f, rejection.Field{Name: field, Detail: fmt.Sprintf(format, args...)})
}

func (f fields) err(what string) error {
	if len(f) == 0 {
		return nil
	}
	return rejection.New(rejection.Invalid, what+" is not valid", f...)
}

// id checks the name of an account, a plan or an operator.
func (f *fields) id(field, v string) {
	if !message.ValidName(v) {
		f.add(field, message.NameRule)
	}
}

func (f *fields) text(field, v string, limit int) {
	switch {
	case !utf8.ValidString(v):
		f.add(field, "must be UTF-8")
	case utf8.RuneCountInString(v) > limit:
		f.add(field, "must be at most %d characters", limit)
	case strings.ContainsFunc(v, func(r rune) bool { return !unicode.IsPrint(r) }):
		f.add(field, "must be printable")
	}
}
