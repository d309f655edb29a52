package golden

import (
	"testing"
	"time"

	"forebay/raftstate/table"
)

type exampleFields struct {
	Old  string
	Text string    `since:"2"`
	Flag bool      `since:"2"`
	At   time.Time `since:"2"`
	ID   [2]byte   `since:"3"`
}

func TestFieldsAreCountedByVersion(t *testing.T) {
	type node struct {
		Children []*node
		Table    *table.Map[string, *exampleFields]
		Added    struct{ Inherits int } `since:"4"`
	}
	CheckFieldCounts(t, FieldCounts{1: 3, 2: 3, 3: 1, 4: 2}, node{})
}

func TestOnlyNewFieldsAreFilled(t *testing.T) {
	got := struct{ List []*exampleFields }{[]*exampleFields{{}}}
	FillNewFields(&got)
	want := exampleFields{"", "new", true, time.UnixMilli(1).UTC(), [2]byte{1}}
	if *got.List[0] != want {
		t.Errorf("got %v, want %v", *got.List[0], want)
	}
}
