package account

import (
	"fmt"
	"unicode/utf8"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// fieldErrors collects the validation errors of a command's fields.
type fieldErrors []rejection.InvalidField

func (f *fieldErrors) add(field, format string, args ...any) {
	if len(*f) == rejection.MaxFields {
		return
	}
	*f = append(*f, rejection.InvalidField{Name: field, Detail: fmt.Sprintf(format, args...)})
}

func (f fieldErrors) toError(subject string) error {
	if len(f) == 0 {
		return nil
	}
	return rejection.New(rejection.Invalid, subject+" is not valid", f...)
}

// checkName checks the name of a plan or an operator.
func (f *fieldErrors) checkName(field, value string) {
	if !message.ValidName(value) {
		f.add(field, message.NameRuleText)
	}
}

func (f *fieldErrors) checkText(field, value string, maxLength int) {
	switch {
	case !utf8.ValidString(value):
		f.add(field, "must be UTF-8")
	case utf8.RuneCountInString(value) > maxLength:
		f.add(field, "must be at most %d characters", maxLength)
	case message.HasControlChars(value):
		f.add(field, "must not contain control characters")
	}
}
