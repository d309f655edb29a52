package tracking

import (
	"slices"
	"testing"

	"forebay/wal/message"
)

// TestNewestOf: a page ends where one of its stores may have more, and has no more than was asked for.
func TestNewestOf(t *testing.T) {
	for _, test := range []struct {
		name   string
		have   []byte // first bytes of IDs, from several stores
		next   byte
		limit  int
		want   []byte
		wanted byte
	}{
		{"all", []byte{1, 4, 2, 3}, 0, 5, []byte{4, 3, 2, 1}, 0},
		{"more than fit", []byte{1, 4, 2, 3}, 0, 3, []byte{4, 3, 2}, 2},
		{"a full page of one store", []byte{5, 3, 4, 1}, 3, 2, []byte{5, 4}, 4},
		{"a search that has stopped early", []byte{5, 3, 2, 1}, 4, 3, []byte{5}, 4},
		{"one that has found nothing", nil, 4, 3, nil, 4},
	} {
		page := message.Page{Next: message.ID{test.next}}
		for _, b := range test.have {
			page.Records = append(page.Records, message.Record{ID: message.ID{b}})
		}
		page = trimPage(page, test.limit)
		var got []byte
		for _, r := range page.Records {
			got = append(got, r.ID[0])
		}
		if !slices.Equal(got, test.want) || page.Next[0] != test.wanted {
			t.Errorf("%s: got %v and then %d, want %v and %d", test.name, got, page.Next[0], test.want, test.wanted)
		}
	}
}
