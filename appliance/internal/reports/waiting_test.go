package reports

import (
	"context"
	"errors"
	"reflect"
	"testing"
	"time"

	"forebay/sink"
	"forebay/sink/channel/email"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// reportLog is a WAL that nothing drains.
type reportLog struct {
	WAL
	records []message.Record
}

func (l *reportLog) CountReports() message.ReportCounts {
	return message.ReportCounts{All: len(l.records)}
}

func (l *reportLog) AppendBatch(_ context.Context, messages []*message.Message, _ []message.Receipt) error {
	for _, m := range messages {
		l.records = append(l.records, message.Record{Message: *m})
	}
	return nil
}

func newHandlerInOutage(t *testing.T) (*Handler, *reportLog, error) {
	log, format := &reportLog{}, compat.NewTracker(compat.Supported())
	if err := format.Raise("the test", compat.V5); err != nil {
		t.Fatal(err)
	}
	down := &sink.UnavailableError{Err: errors.New("down")}
	return newUnconfiguredHandler(Config{WAL: log, Format: format}), log, down
}

func TestReportsThatAccountsCanInventLeaveRoomForTheOthers(t *testing.T) {
	h, log, down := newHandlerInOutage(t)
	for _, step := range []struct {
		mayBeInvented bool
		want          int
	}{{true, maxWaitingReports / 2}, {false, maxWaitingReports}} {
		var err error
		for err == nil {
			err = h.keepInOutage(t.Context(), down, waitingLimit(step.mayBeInvented), make([]waitingReport, 100)...)
		}
		if !errors.Is(err, message.ErrUnavailable) || len(log.records) != step.want {
			t.Errorf("got %v after %d reports, want 503 after %d", err, len(log.records), step.want)
		}
	}
}

func TestOnlyReportsOfFailuresAreCritical(t *testing.T) {
	h, log, down := newHandlerInOutage(t)
	failure := &message.Failure{Code: "bounce"}
	err := h.keepInOutage(t.Context(), down, maxWaitingReports,
		waitingReport{Email: &email.Report{Failure: failure}}, waitingReport{Status: &message.Report{Failure: failure}},
		waitingReport{Email: &email.Report{}}, waitingReport{Status: &message.Report{Status: message.Delivered}})
	if err != nil {
		t.Fatal(err)
	}

	for i, want := range []message.Priority{message.Critical, message.Critical, message.High, message.High} {
		if got := log.records[i].Priority; got != want {
			t.Errorf("report %d has the priority %s, want %s", i, got, want)
		}
	}
}

// A WAL may still have these bodies after an upgrade, so never change them.
func TestWaitingReportsKeepTheirEncoding(t *testing.T) {
	id, _ := message.ParseID("019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f")
	failure := &message.Failure{Code: "bounce", Category: "recipient"}
	const failureJSON = `"failure":{"code":"bounce","category":"recipient","retryable":false}`

	for body, report := range map[string]waitingReport{
		`{"source":"ses","email":{"provider_ids":["a"],"address":"ann@example.org",` + failureJSON +
			`,"explanation":"Gone","firsthand":true,"random_provider_id":true}}`: {
			Source: "ses", Email: &email.Report{ProviderIDs: []string{"a"}, Address: "ann@example.org",
				Failure: failure, Explanation: "Gone", IsFirsthand: true, HasRandomProviderID: true}},
		`{"source":"http","status":{"channel":5,"provider_id":"","id":"` + id.String() +
			`","status":7,"at":"2027-01-01T00:00:00Z",` + failureJSON + `},"provider":"sms"}`: {
			Source: "http", Provider: "sms", Status: &message.Report{Channel: message.ChannelHTTP, ID: id,
				Status: message.Undelivered, At: time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC), Failure: failure}},
	} {
		h, log, down := newHandlerInOutage(t)
		if err := h.keepInOutage(t.Context(), down, 1, report); err != nil || log.records[0].Body != body {
			t.Fatalf("got %+v, %v; want %s", log.records, err, body)
		}

		got := decodeWaitingReports(log.records)[0]
		if got.Email != nil {
			got.Email.ReceivedAt = time.Time{}
		}
		if !reflect.DeepEqual(*got, report) {
			t.Errorf("%s was read as %+v", body, got)
		}
	}
}
