package appliancetest

import (
	"strings"
	"testing"
	"time"
)

// CheckRateLimit detects even one message over the limit, provided that the request and response
// times prove the violation. It reports nothing if the times leave room for doubt.
func TestCheckRateLimitReportsOnlyProvenViolations(t *testing.T) {
	start := time.Now()
	at := func(ms int) time.Time { return start.Add(time.Duration(ms) * time.Millisecond) }
	for name, test := range map[string]struct {
		acceptedIntervalsMillis [][2]int // each accepted message's request and response time, in ms
		want                    string   // substring of the error; empty means no error
	}{
		"within the plan":          {[][2]int{{0, 1}, {2, 3}, {990, 995}, {1003, 1004}}, ""},
		"one too many in a window": {[][2]int{{0, 1}, {300, 301}, {600, 601}, {900, 901}}, "4 accepted within"},
		"across a fixed window's boundary": {[][2]int{{700, 701}, {950, 951}, {1250, 1251}, {1600, 1601}},
			"4 accepted within"},
		"possibly before the window": {[][2]int{{0, 999}, {1100, 1101}, {1400, 1401}, {1700, 1701}}, ""},
		"burst exceeded":             {[][2]int{{0, 5}, {0, 6}, {1, 7}}, "the burst is 2"},
	} {
		t.Run(name, func(t *testing.T) {
			log := NewAcceptanceLog()
			for _, sentAndResponded := range test.acceptedIntervalsMillis {
				log.accepted = append(log.accepted,
					AcceptedMessage{1, at(sentAndResponded[0]), at(sentAndResponded[1])})
			}
			err := log.CheckRateLimit(time.Second, 3, 2)
			if (err == nil) != (test.want == "") || err != nil && !strings.Contains(err.Error(), test.want) {
				t.Errorf("got %v, want %q", err, test.want)
			}
		})
	}
}
