package httpapi

import (
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

func TestTestEventRespondsWithResultOfItsMessage(t *testing.T) {
	failed := message.State{
		Status: message.Failed,
		Error:  &message.Failure{Code: "channel_unavailable", Category: "channel"},
		Attempts: []message.Attempt{
			{Number: 1, At: fixedNow(), Outcome: "temporary_failure", ChannelCode: "503",
				Duration: 7 * time.Millisecond, Response: "busy"},
		},
	}
	for name, c := range map[string]struct {
		state        message.State
		want         string
		wantWait     time.Duration
		wantCanceled int
	}{
		"attempted": {
			failed, `{"outcome":"temporary_failure","channel_code":"503","duration_ms":7,"response":"busy","error":`,
			minTestEventPollInterval, 0,
		},
		// 5,060 ms is the time of the first lookup after testEventStartTimeout.
		"never starts": {message.State{Status: message.Queued}, `{"outcome":"not_attempted"`,
			5060 * time.Millisecond, 1},
		"never ends": {message.State{Status: message.Sending}, `{"outcome":"unknown"`, maxPreferHeaderWait, 0},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				f := newFixture(t, func(cfg *Config) { cfg.Endpoints = newFakeEndpoints(t) })
				operations := &fakeMessageOperations{fixture: f, canceledIDs: map[message.ID]bool{}}
				f.messages.fakeMessageOperations, f.messages.storedState = operations, &c.state
				const body = `{"type":"a.b"}`
				r := newRequest("POST", "/v1/endpoints/ep_one/test", body, "Authorization", "Bearer "+portalKey,
					"Content-Type", mediaTypeJSON)
				rec, start := httptest.NewRecorder(), time.Now()
				f.roundTrip(rec, r)
				if waited := time.Since(start); rec.Code != 200 || !strings.HasPrefix(rec.Body.String(), c.want) ||
					waited != c.wantWait {
					t.Fatalf("got %d %s after %v, want 200 %s after %v", rec.Code, rec.Body, waited, c.want, c.wantWait)
				}
				checkMatchesOpenAPI(t, openAPIDoc(t), f.API, r, body, rec)
				const wantBody = `{"type":"a.b","timestamp":"2026-06-10T10:00:00.000Z",` +
					`"data":{"total":12.50}}`
				if m := f.wal.allRecords()[0]; !m.IsTestEvent || m.To != "ep_one" || m.Type != "a.b" ||
					m.Body != wantBody {
					t.Errorf("got the message %+v, want a test event with the catalog's example", m.Message)
				}
				if len(operations.canceledIDs) != c.wantCanceled {
					t.Errorf("%d messages were canceled, want %d", len(operations.canceledIDs), c.wantCanceled)
				}
			})
		})
	}
}
