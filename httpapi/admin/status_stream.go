package admin

import (
	"fmt"
	"net/http"
	"strconv"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/httpapi"
)

const (
	feedRetry = 2 * time.Second  // how long a browser waits before it connects again
	feedWrite = 10 * time.Second // how long a browser may take to read an event
)

func (h *Handler) history(x *Request) (any, error) {
	var since time.Time
	if v := x.Query("since"); v != "" {
		n, err := strconv.ParseInt(v, 10, 64)
		if err != nil || n < 0 {
			return nil, httpapi.BadParameter("since", "must be a Unix time in seconds")
		}
		since = time.Unix(n, 0)
	}
	return h.cfg.History(since), nil
}

// events streams the status as server-sent events (WHATWG HTML, section 9.2). Each event is a
// complete status, so a viewer that connects again does not need those that it has missed, and
// Last-Event-ID is ignored. For its charts it has /history.json.
func (h *Handler) events(x *Request) (any, error) {
	x.begin("text/event-stream")
	x.w.Header().Set("X-Accel-Buffering", "no") // otherwise a proxy would hold events back
	if _, err := fmt.Fprintf(x.w, "retry: %d\n", feedRetry.Milliseconds()); err != nil {
		return nil, nil // the viewer has left
	}
	_, newer := h.cfg.Latest()
	// The first event is the status as it is now, not as it was a second ago.
	event, err := json.Marshal(h.cfg.Status(), json.Deterministic(true))
	if err != nil {
		return nil, err
	}
	control := http.NewResponseController(x.w)
	for newer != nil {
		control.SetWriteDeadline(time.Now().Add(feedWrite))
		// An event has no line breaks.
		_, err := fmt.Fprintf(x.w, "id: %d\ndata: %s\n\n", time.Now().UnixMilli(), event)
		if err != nil || control.Flush() != nil {
			return nil, nil
		}
		select {
		case <-newer:
		case <-x.Context().Done():
			return nil, nil
		}
		event, newer = h.cfg.Latest()
	}
	return nil, nil
}
