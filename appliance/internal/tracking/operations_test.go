package tracking

import (
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

func TestEmptyPagesAreSkippedUntilMatchOrTimeout(t *testing.T) {
	const pageDuration = time.Second
	for matchingPage, wantCalls := range map[byte]int{
		1: 1, 5: 5, 200: int(emptyPageSkipTimeout / pageDuration),
	} {
		synctest.Test(t, func(t *testing.T) {
			calls := 0
			page, err := skipEmptyPages(message.Query{}, func(q message.Query) (message.Page, error) {
				calls++
				time.Sleep(pageDuration)
				page := message.Page{Next: message.ID{q.Cursor[0] + 1}}
				if page.Next[0] == matchingPage {
					page.Records = make([]message.Record, 1)
				}
				return page, nil
			})
			if err != nil || calls != wantCalls || int(page.Next[0]) != wantCalls {
				t.Errorf("match on page %d: got %+v, %v after %d calls, want %d calls",
					matchingPage, page, err, calls, wantCalls)
			}
		})
	}
}
