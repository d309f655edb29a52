package golden

import (
	"reflect"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/raftstate/table"
)

func TestShapeListsEveryEncodedMember(t *testing.T) {
	type Embedded struct {
		At time.Time `json:"at"`
	}
	type node struct {
		Embedded
		Untagged [2]int
		Later    int                      `since:"2" json:"later,omitzero"`
		Written  int                      `since:"2" json:"written"`
		Ignored  bool                     `json:"-"`
		Children []*node                  `json:"children,omitzero"`
		Flags    *table.Map[string, bool] `json:"flags"`
	}
	f := &File{tb: t, version: 1, pathByStruct: map[reflect.Type]string{}}
	f.Shape("n", node{})
	const want = `n: object
n.Untagged[2]: int
n.at: like: "0001-01-01T00:00:00Z"
n.children[],omitzero,nullable: as n
n.flags{string},nullable: bool
n.written: int
`
	if diff := cmp.Diff(want, f.text.String()); diff != "" {
		t.Error(diff)
	}
}
