package httpapi

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// recordWithStatus returns a message record with the given status.
func recordWithStatus(account string, idCounter uint16, status message.Status) *message.Record {
	id := message.NewID(uint64(time.Now().UnixMilli()), idCounter, 7, message.Normal, 1)
	return &message.Record{
		ID: id, Message: message.Message{Account: account, Channel: message.ChannelEmail, Body: "secret"},
		State: message.State{Status: status},
	}
}

// openStream connects to GET /v1/stream and returns two functions. The function next reads one
// server-sent event, and returns the event name "end" once the stream has ended. The function
// disconnect closes the stream.
func openStream(t *testing.T, address, lastEventID string) (next func() (id, event, data string), disconnect func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(cancel)
	r, err := http.NewRequestWithContext(ctx, "GET", "http://"+address+"/v1/stream", nil)
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set("Authorization", "Bearer "+validAPIKey)
	r.Header.Set("Accept", "text/event-stream")
	if lastEventID != "" {
		r.Header.Set("Last-Event-ID", lastEventID)
	}
	resp, err := newHTTPClient(t).Do(r)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { resp.Body.Close() })
	if resp.StatusCode != 200 || resp.Header.Get("Content-Type") != "text/event-stream" {
		t.Fatalf("open stream: got %d %v", resp.StatusCode, resp.Header)
	}
	lines := bufio.NewScanner(resp.Body)
	lines.Buffer(nil, 1<<20)
	return func() (id, event, data string) {
		for lines.Scan() {
			switch key, value, _ := strings.Cut(lines.Text(), ": "); {
			case key == "id":
				id = value
			case key == "event":
				event = value
			case key == "data":
				data = value
			case lines.Text() == "" && event != "":
				return id, event, data
			}
		}
		return "", "end", ""
	}, cancel
}

func TestStreamDeliversAndResumesStatusUpdates(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		address := f.serve(t)
		// This update is published before any reader connects, so the reader must not receive it.
		f.cfg.Streams.Publish([]*message.Record{recordWithStatus(testAccount, 1, message.Queued)})
		nextEvent, disconnect := openStream(t, address, "")
		callback := recordWithStatus(testAccount, 6, message.Delivered)
		callback.IsCallback = true
		f.cfg.Streams.Publish([]*message.Record{
			callback, recordWithStatus("other", 2, message.Queued), recordWithStatus(testAccount, 3, message.Sent),
			recordWithStatus(testAccount, 4, message.Delivered),
		})
		firstID, event, data := nextEvent()
		if event != "message.sent" || !strings.Contains(data, `"type":"message.sent"`) ||
			!strings.Contains(data, `"status":"sent"`) || strings.Contains(data, "secret") {
			t.Errorf("first event %s %s, want the message that was sent, without its body", event, data)
		}
		if _, event, _ := nextEvent(); event != "message.delivered" {
			t.Errorf("second event %s, want message.delivered", event)
		}
		disconnect()
		eventually(t, "the reader is unsubscribed", func() bool {
			f.cfg.Streams.mu.Lock()
			defer f.cfg.Streams.mu.Unlock()
			return f.cfg.Streams.readerSlots.TotalInUse() == 0
		})
		f.cfg.Streams.Publish([]*message.Record{recordWithStatus(testAccount, 5, message.Read)})

		resumed, _ := openStream(t, address, firstID)
		for _, want := range []string{"message.delivered", "message.read"} {
			if _, event, _ := resumed(); event != want {
				t.Errorf("after resuming: got %s, want %s", event, want)
			}
		}
		nextEventAfterForeignID, _ := openStream(t, address, "another-12")
		if _, event, _ := nextEventAfterForeignID(); event != "gap" {
			t.Errorf("with an event ID from another process: got %s, want gap", event)
		}
		f.Drain(0)
		for _, nextEvent := range []func() (string, string, string){resumed, nextEventAfterForeignID} {
			if _, event, _ := nextEvent(); event != "end" {
				t.Errorf("while draining: got %s, want the end of the stream", event)
			}
		}
	})
}

// The number of stream readers and the size of the update buffer are bounded. If the buffer drops
// updates that a reader has not read yet, that reader must be disconnected. A reader must stay
// connected if the dropped updates belong to another account.
func TestStreamHubIsBounded(t *testing.T) {
	t.Parallel()
	hub := NewStreamHub()
	quietReader, _ := hub.subscribe("quiet", "")
	var slowReader *streamReader
	for range maxStreamsPerAccount {
		if slowReader, _ = hub.subscribe("a", ""); slowReader == nil {
			t.Fatal("a reader was rejected below the account's limit")
		}
	}
	if r, _ := hub.subscribe("a", ""); r != nil {
		t.Error("a reader was admitted above the account's limit")
	}
	for i := range 2 * maxBufferedUpdates {
		r := recordWithStatus("a", uint16(i), message.Sent)
		hub.PublishUpdate("a", NewMessageStatusUpdate(r, time.Now()))
	}
	if len(hub.evictionOrder) > maxBufferedUpdates || hub.bufferedBytes > maxBufferedUpdateBytes {
		t.Errorf("%d updates and %d bytes are buffered, which exceeds the limits",
			len(hub.evictionOrder), hub.bufferedBytes)
	}
	if _, wakeup := hub.nextUpdates(slowReader); wakeup != nil {
		t.Error("a reader that missed updates was not disconnected")
	}
	if _, wakeup := hub.nextUpdates(quietReader); wakeup == nil {
		t.Error("a reader was disconnected because another account's updates were evicted")
	}
	hub.unsubscribe(slowReader)
	resumedReader, resumedWithoutGap := hub.subscribe("a", fmt.Sprintf("%s-%d", hub.eventIDPrefix, hub.lastSeq-10))
	frames, _ := hub.nextUpdates(resumedReader)
	if n := strings.Count(string(frames), "event: "); n != 10 || !resumedWithoutGap ||
		!strings.HasSuffix(string(frames), "\n\n") {
		t.Errorf("after resuming: got %d updates, noGap %v; want 10 and true", n, resumedWithoutGap)
	}
	hub.unsubscribe(resumedReader)
	if _, resumedWithoutGap := hub.subscribe("a", hub.eventIDPrefix+"-1"); resumedWithoutGap {
		t.Error("resuming from an evicted update reported no gap")
	}
}

func TestStreamsOfAllAccountsAreBounded(t *testing.T) {
	t.Parallel()
	hub := NewStreamHub()
	admitted := 0
	for i := range 2 * maxStreams {
		if r, _ := hub.subscribe(fmt.Sprint("account-", i), ""); r != nil {
			admitted++
		}
	}
	if admitted != maxStreams {
		t.Errorf("%d readers were admitted, want %d", admitted, maxStreams)
	}
}

func TestAccountGetsFourDeprecatedStreams(t *testing.T) {
	runOnNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		open := func(key string, wantStatus int) net.Conn {
			t.Helper()
			conn := f.dialAndSend(t, "GET /v1/stream HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer "+key+"\r\n\r\n")
			resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
			if err != nil {
				t.Fatal(err)
			}
			if resp.StatusCode != wantStatus || resp.Header.Get("Deprecation") != "@1799020800" {
				t.Fatalf("got %d %v, want %d with a Deprecation header", resp.StatusCode, resp.Header, wantStatus)
			}
			return conn
		}

		first := open(validAPIKey, 200)
		for range 3 {
			open(validAPIKey, 200)
		}
		open(validAPIKey, 503)
		open(testModeAPIKey, 200)

		first.Close()
		advanceClock(t)
		open(validAPIKey, 200)
	})
}

// If no client reads an account's stream for streamBufferRetention, the hub stops buffering the
// account's status updates. A client that resumes the stream later must be told that it has missed
// updates, even if another client of the account reconnected first.
func TestStreamReportsGapAfterInactivity(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hub := NewStreamHub()
		publish := func() { hub.Publish([]*message.Record{recordWithStatus("a", 1, message.Sent)}) }
		reader, _ := hub.subscribe("a", "")
		publish()
		lastEventID := fmt.Sprintf("%s-%d", hub.eventIDPrefix, hub.lastSeq)
		hub.unsubscribe(reader)
		if resumedReader, resumedWithoutGap := hub.subscribe("a", lastEventID); !resumedWithoutGap {
			t.Error("resuming immediately reported a gap")
		} else {
			hub.unsubscribe(resumedReader)
		}
		time.Sleep(2 * streamBufferRetention)
		publish()
		for range 2 {
			if _, resumedWithoutGap := hub.subscribe("a", lastEventID); resumedWithoutGap {
				t.Error("resuming after an unbuffered update reported no gap")
			}
		}
	})
}

func TestTestKeysAndLiveKeysHaveSeparateStreams(t *testing.T) {
	runOnNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		live, test := recordWithStatus(testAccount, 1, message.Sent), recordWithStatus(testAccount, 2, message.Sent)
		test.Test = true
		for key, want := range map[string]message.ID{validAPIKey: live.ID, testModeAPIKey: test.ID} {
			conn := f.dialAndSend(t, "GET /v1/stream HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer "+key+"\r\n\r\n")
			advanceClock(t)
			f.cfg.Streams.Publish([]*message.Record{live, test})
			_ = conn.SetReadDeadline(time.Now().Add(time.Second))
			text, _ := io.ReadAll(conn) // ends at the deadline
			if got := string(text); strings.Count(got, "event: ") != 1 || !strings.Contains(got, want.String()) {
				t.Errorf("%s: got %s, want only the update of %s", key, got, want)
			}
			conn.Close()
		}
	})
}

// Each account has its own buffer, but the accounts share the sequence numbers and the size limit.
// A reader must get exactly its account's updates, also after some of them have been evicted.
func TestStreamBuffersAreSeparateByAccount(t *testing.T) {
	t.Parallel()
	hub := NewStreamHub()
	reader, _ := hub.subscribe("a", "")
	hub.subscribe("neighbor", "")
	publish := func(account string, count int) (lastEventID string) {
		r := recordWithStatus(account, 1, message.Sent)
		for range count {
			hub.PublishUpdate(account, NewMessageStatusUpdate(r, time.Now()))
		}
		return fmt.Sprintf("%s-%d", hub.eventIDPrefix, hub.lastSeq)
	}
	wantUpdates := func(r *streamReader, want ...string) {
		t.Helper()
		frames, notify := hub.nextUpdates(r)
		var got []string
		for line := range strings.SplitSeq(string(frames), "\n") {
			if id, ok := strings.CutPrefix(line, "id: "); ok {
				got = append(got, id)
			}
		}
		if notify == nil || !slices.Equal(got, want) {
			t.Errorf("got the updates %v (still connected: %v), want %v", got, notify != nil, want)
		}
	}
	first := publish("a", 1)
	publish("neighbor", 10)
	second := publish("a", 1)
	publish("neighbor", 10)
	wantUpdates(reader, first, second)
	wantUpdates(reader)

	publish("neighbor", maxBufferedUpdates-15) // evicts the first update, but not the second
	third := publish("a", 1)
	if n := len(reader.stream.updates); n != 2 {
		t.Errorf("the account's buffer has %d updates, want 2", n)
	}
	wantUpdates(reader, third)
	resumed, missedNoUpdates := hub.subscribe("a", first)
	if wantUpdates(resumed, second, third); !missedNoUpdates {
		t.Error("resuming after the evicted update reported a gap")
	}
}

// The hub removes inactive accounts only now and then. An inactive account that has not been
// removed yet has missed updates all the same.
func TestStreamReportsGapBeforeInactiveAccountIsRemoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hub := NewStreamHub()
		reader, _ := hub.subscribe("a", "")
		lastEventID := fmt.Sprintf("%s-%d", hub.eventIDPrefix, hub.lastSeq)
		time.Sleep(time.Minute)
		hub.unsubscribe(reader)
		time.Sleep(streamBufferRetention - time.Second)
		hub.subscribe("neighbor", "") // sweeps the accounts while "a" is still active
		time.Sleep(2 * time.Second)
		hub.Publish([]*message.Record{recordWithStatus("a", 1, message.Sent)})
		if hub.subscribe("neighbor", ""); hub.accounts["a"] == nil {
			t.Error("two subscriptions within seconds both swept the accounts")
		}
		if _, missedNoUpdates := hub.subscribe("a", lastEventID); missedNoUpdates {
			t.Error("resuming after an unbuffered update reported no gap")
		}
	})
}
