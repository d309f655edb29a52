package tracking

import (
	"slices"
	"testing"

	"forebay/wal/message"
)

// A page that is merged from several queries never has more records than the limit. The page also
// has no records beyond its cursor (Page.Next). One of the queries may have searched only up to
// that cursor, so its records would be missing from any part of the page beyond the cursor.
func TestTrimPageEndsAtLimitOrCursor(t *testing.T) {
	for _, test := range []struct {
		name       string
		ids        []byte // first byte of each message ID
		nextCursor byte
		limit      int
		want       []byte
		wantNext   byte
	}{
		{"all records fit", []byte{1, 4, 2, 3}, 0, 5, []byte{4, 3, 2, 1}, 0},
		{"more records than the limit", []byte{1, 4, 2, 3}, 0, 3, []byte{4, 3, 2}, 2},
		{"one query returned a full page", []byte{5, 3, 4, 1}, 3, 2, []byte{5, 4}, 4},
		{"a search stopped early", []byte{5, 3, 2, 1}, 4, 3, []byte{5}, 4},
		{"a search stopped without results", nil, 4, 3, nil, 4},
	} {
		for _, oldestFirst := range []bool{false, true} {
			// The test cases list IDs newest first. To test oldest-first order,
			// reverseIDIfOldestFirst reverses the order of the IDs.
			reverseIDIfOldestFirst := func(b byte) byte {
				if oldestFirst && b != 0 {
					return 10 - b
				}
				return b
			}
			page := message.Page{Next: message.ID{reverseIDIfOldestFirst(test.nextCursor)}}
			for _, b := range test.ids {
				page.Records = append(page.Records, message.Record{ID: message.ID{reverseIDIfOldestFirst(b)}})
			}
			page = trimPage(page, &message.Query{Limit: test.limit, OldestFirst: oldestFirst})
			var got []byte
			for _, r := range page.Records {
				got = append(got, reverseIDIfOldestFirst(r.ID[0]))
			}
			if next := reverseIDIfOldestFirst(page.Next[0]); !slices.Equal(got, test.want) || next != test.wantNext {
				t.Errorf("%s, oldest first %v: got records %v and cursor %d, want %v and %d",
					test.name, oldestFirst, got, next, test.want, test.wantNext)
			}
		}
	}
}
