package limits

import (
	"maps"
	"testing"
	"testing/synctest"
	"time"
)

func TestMessagesLeaveTheTrafficWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTrafficCounter()
		c.add("acme", 90)
		c.add("shop", 1)
		time.Sleep(30 * time.Second)
		c.add("acme", 5)

		for _, step := range []struct {
			sleep time.Duration
			want  map[string]int64
		}{
			{29 * time.Second, map[string]int64{"acme": 95, "shop": 1}},
			{time.Second, map[string]int64{"acme": 5}},
			{30 * time.Second, nil},
		} {
			time.Sleep(step.sleep)
			got := c.countWithin(time.Minute)
			if !maps.Equal(got, step.want) || len(c.byAccount) != len(step.want) {
				t.Errorf("got %v with %d accounts in memory, want %v", got, len(c.byAccount), step.want)
			}
		}
	})
}

func BenchmarkCountTraffic(b *testing.B) {
	c := newTrafficCounter()
	b.ReportAllocs()
	for b.Loop() {
		c.add("acme", 1)
	}
}
