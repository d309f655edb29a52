package problem

import (
	"errors"
	"fmt"
	"testing"

	"forebay/raftstate/rejection"
)

func TestFromErrorConvertsRejectionToProblem(t *testing.T) {
	rejected := rejection.New(rejection.Invalid, "The endpoint is not valid.",
		rejection.InvalidField{Name: "url", Detail: "is missing"},
		rejection.InvalidField{Name: "types/0", Detail: "is empty"})
	p, ok := FromError(fmt.Errorf("create endpoint: %w", rejected))
	if !ok {
		t.Fatal("a wrapped rejection was not recognized")
	}
	want := New(Invalid, "The endpoint is not valid.",
		FieldError{Pointer: "#/url", Detail: "is missing"}, FieldError{Pointer: "#/types/0", Detail: "is empty"})
	if got, want := string(p.AppendJSON(nil, "id")), string(want.AppendJSON(nil, "id")); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	if _, ok := FromError(errors.New("disk failure")); ok {
		t.Error("an unrelated error became a problem")
	}
}

// Converting a rejection.Error to a Problem must keep the error text, so that an operator sees the
// same text in the log and in the API response.
func TestRejectionAndProblemHaveSameMessage(t *testing.T) {
	for kind := range codeByRejectionKind {
		for _, fields := range [][]rejection.InvalidField{
			nil, {{Name: "a", Detail: "is empty"}, {Name: "b", Detail: "is too long"}},
		} {
			rejected := rejection.New(kind, "It failed.", fields...)
			if p, _ := FromError(rejected); p.Error() != rejected.Error() {
				t.Errorf("got problem message %q, want the rejection's message %q", p, rejected)
			}
			if !errors.Is(rejected, kind) || errors.Is(rejected, rejection.Kind("other")) {
				t.Errorf("errors.Is does not match %q by its kind", rejected)
			}
		}
	}
}
