package limiter

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestClockIsGoodForOneTerm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c Clock
		want := func(term, stamp uint64, ok bool) {
			t.Helper()
			got, good := c.Stamp(term)
			if good != ok || ok && got != stamp {
				t.Errorf("term %d: got %d, %v, want %d, %v", term, got, good, stamp, ok)
			}
		}
		want(0, 0, false) // never led
		c.Reset(5000, 3)
		time.Sleep(1500 * time.Millisecond)
		want(3, 6500, true)
		want(4, 0, false) // elected again, and not set anew
		c.Reset(6000, 4)  // another led meanwhile, and its last stamp was 6000
		want(4, 6000, true)
		want(3, 0, false)
	})
}
