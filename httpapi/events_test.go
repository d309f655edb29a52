package httpapi

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/wal/message"
)

// changed is a record that has come to a status.
func changed(account string, counter uint16, status message.Status) message.Record {
	id := message.NewID(uint64(time.Now().UnixMilli()), counter, 7, message.Normal, 1)
	return message.Record{ID: id, Message: message.Message{Account: account, Channel: message.ChannelEmail, Body: "secret"}, State: message.State{Status: status}}
}

// feedOf opens a feed, and returns how to read its next event, and how to leave.
func feedOf(t *testing.T, address, since string) (next func() (id, event, data string), leave func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(cancel)
	r, err := http.NewRequestWithContext(ctx, "GET", "http://"+address+"/v1/stream", nil)
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set("Authorization", "Bearer "+goodKey)
	r.Header.Set("Accept", "text/event-stream")
	if since != "" {
		r.Header.Set("Last-Event-ID", since)
	}
	res, err := sim.Client(t).Do(r)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { res.Body.Close() })
	if res.StatusCode != 200 || res.Header.Get("Content-Type") != "text/event-stream" {
		t.Fatalf("feed: %d %v", res.StatusCode, res.Header)
	}
	lines := bufio.NewScanner(res.Body)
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

func TestEvents(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		address := w.serve(t)
		w.Streams.Publish([]message.Record{changed(testAccount, 1, message.Queued)}) // nobody listens
		next, leave := feedOf(t, address, "")
		callback := changed(testAccount, 6, message.Delivered)
		callback.IsCallback = true
		w.Streams.Publish([]message.Record{callback, changed("other", 2, message.Queued), changed(testAccount, 3, message.Sent), changed(testAccount, 4, message.Delivered)})
		first, event, data := next()
		if event != "message.sent" || !strings.Contains(data, `"type":"message.sent"`) || !strings.Contains(data, `"status":"sent"`) || strings.Contains(data, "secret") {
			t.Errorf("first event %s %s, want the message that was sent, without its body", event, data)
		}
		if _, event, _ := next(); event != "message.delivered" {
			t.Errorf("second event %s, want message.delivered", event)
		}
		leave()
		eventually(t, "the feed is left", func() bool {
			w.Streams.mu.Lock()
			defer w.Streams.mu.Unlock()
			return w.Streams.readerSlots.Used() == 0
		})
		w.Streams.Publish([]message.Record{changed(testAccount, 5, message.Read)})

		again, _ := feedOf(t, address, first)
		for _, want := range []string{"message.delivered", "message.read"} {
			if _, event, _ := again(); event != want {
				t.Errorf("after coming back %s, want %s", event, want)
			}
		}
		strange, _ := feedOf(t, address, "another-12")
		if _, event, _ := strange(); event != "gap" {
			t.Errorf("with an id of another process: %s, want gap", event)
		}
		w.Drain(0)
		for _, next := range []func() (string, string, string){again, strange} {
			if _, event, _ := next(); event != "end" {
				t.Errorf("while draining: %s, want the end of the feed", event)
			}
		}
	})
}

// TestEventsAreBounded: readers, what they may be behind, and what is kept. A reader does not
// miss what others were told.
func TestEventsAreBounded(t *testing.T) {
	t.Parallel()
	f := newStreamHub(nil)
	quiet, _ := f.subscribe("quiet", "")
	var slow *streamReader
	for range maxStreams / 2 {
		if slow, _ = f.subscribe("a", ""); slow == nil {
			t.Fatal("a feed was refused below the bound")
		}
	}
	if r, _ := f.subscribe("a", ""); r != nil {
		t.Error("a feed above the bound of an account")
	}
	for i := range 2 * maxBufferedUpdates {
		r := changed("a", uint16(i), message.Sent)
		f.PublishUpdate("a", MessageStatusUpdate(&r, time.Now()))
	}
	if len(f.updates) > maxBufferedUpdates || f.bufferedBytes > maxBufferedUpdateBytes {
		t.Errorf("%d events and %d bytes are kept", len(f.updates), f.bufferedBytes)
	}
	if _, more := f.nextUpdates(slow); more != nil {
		t.Error("a reader that has missed events goes on")
	}
	if _, more := f.nextUpdates(quiet); more == nil {
		t.Error("a reader is disconnected for what it was not to read")
	}
	f.unsubscribe(slow)
	again, known := f.subscribe("a", fmt.Sprintf("%s-%d", f.epoch, f.lastSeq-10))
	text, _ := f.nextUpdates(again)
	if n := strings.Count(string(text), "event: "); n != 10 || !known || !strings.HasSuffix(string(text), "\n\n") {
		t.Errorf("%d events missed, known %v, want 10", n, known)
	}
	f.unsubscribe(again)
	if _, known := f.subscribe("a", f.epoch+"-1"); known {
		t.Error("what is not in memory any more passes for nothing")
	}
}

// TestEventsThatNobodyKept: who comes back learns that events are missing, also if others of the account came back before.
func TestEventsThatNobodyKept(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newStreamHub(nil)
		publish := func() { f.Publish([]message.Record{changed("a", 1, message.Sent)}) }
		reader, _ := f.subscribe("a", "")
		publish()
		seen := fmt.Sprintf("%s-%d", f.epoch, f.lastSeq)
		f.unsubscribe(reader)
		if back, known := f.subscribe("a", seen); !known {
			t.Error("events are missing at once")
		} else {
			f.unsubscribe(back)
		}
		time.Sleep(2 * streamRetention)
		publish()
		for range 2 {
			if _, known := f.subscribe("a", seen); known {
				t.Error("an event that was not kept passes for nothing")
			}
		}
	})
}
