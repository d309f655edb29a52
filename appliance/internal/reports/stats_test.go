package reports

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink/channel/email"
)

// An unauthenticated client can cause any number of rejections, but only one log line per minute.
// The rejections do not hide the log line for an unreadable report.
func TestRejectedProviderReportsAreLoggedOncePerMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		tracker := newReportTracker(slog.New(slog.NewTextHandler(&log, nil)), nil)
		for range 150 {
			tracker.recordFailure(reportSourceRelay, reportRejected, errors.New(strings.Repeat("long ", 10_000)))
			time.Sleep(time.Second)
		}
		tracker.recordFailure(reportSourceRelay, reportUnreadable, errors.New("not a report"))
		text := log.String()
		if strings.Count(text, "outcome=rejected") != 3 || !strings.Contains(text, "not a report") || len(text) > 4000 {
			t.Errorf("want three short lines for 150 s of rejections, and one for the unreadable report:\n%.5000s",
				text)
		}
	})
}

func TestReportFailureCountResetsOnValidReportOrAfterAnHour(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tracker := newReportTracker(slog.New(slog.DiscardHandler), nil)
		fail := func() { tracker.recordFailure(reportSourceRelay, reportUnreadable, errors.New("not a report")) }
		receiveUnsupportedBounce := func() {
			tracker.recordFailure(reportSourceRelay, reportUnreadable, email.ErrUnsupportedBounce)
		}
		for _, step := range []struct {
			name      string
			do        func()
			wantCount int
		}{
			{"a failure", fail, 1},
			{"almost an hour", func() { time.Sleep(time.Hour - time.Second) }, 1},
			{"a second failure", fail, 2},
			{"an auto-reply", func() { tracker.recordSuccess(reportSourceRelay, 0) }, 2},
			{"another source's report", func() { tracker.recordSuccess(reportSourceSES, 1) }, 2},
			{"an hour", func() { time.Sleep(time.Hour) }, 0},
			{"a new failure", fail, 1},
			{"a report that anyone could have written", func() { tracker.recordSuccess(reportSourceRelay, 1) }, 1},
			{"a report about a real message", func() { tracker.recordMessageMatch(reportSourceRelay) }, 0},
			{"an unsupported bounce", receiveUnsupportedBounce, 0},
			{"a failure of a working source", fail, 1},
			{"a week", func() { time.Sleep(healthyAfterReportDuration) }, 0},
			{"an unsupported bounce after a week", receiveUnsupportedBounce, 1},
		} {
			step.do()
			count := 0
			for _, run := range tracker.listConsecutiveFailures() {
				count += run.Count
			}
			if count != step.wantCount {
				t.Errorf("after %s: got a run of %d, want %d", step.name, count, step.wantCount)
			}
		}
	})
}
