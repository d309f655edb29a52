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
	streamRetryInterval = 2 * time.Second  // how long a browser waits before reconnecting
	streamWriteTimeout  = 10 * time.Second // how long a browser may take to read an event
)

func (h *Handler) serveHistory(req *Request) (any, error) {
	var since time.Time
	if v := req.Query("since"); v != "" {
		n, err := strconv.ParseInt(v, 10, 64)
		if err != nil || n < 0 {
			return nil, httpapi.InvalidParameter("since", "must be a Unix time in seconds")
		}
		since = time.Unix(n, 0)
	}
	return h.cfg.Monitor.History(since), nil
}

// streamStatus streams the node's status as server-sent events (WHATWG HTML, section 9.2). Each
// event holds the complete status. A client that reconnects therefore does not need the events that
// it missed, and Last-Event-ID is ignored. The status page fills gaps in its charts from
// /history.json.
//
// The stream ends when the client loses its access; see mayContinueStream.
func (h *Handler) streamStatus(req *Request, isTokenless bool) (any, error) {
	req.beginResponse("text/event-stream")
	req.w.Header().Set("X-Accel-Buffering", "no") // stop nginx from buffering the events
	if _, err := fmt.Fprintf(req.w, "retry: %d\n", streamRetryInterval.Milliseconds()); err != nil {
		return nil, nil // the client has disconnected
	}

	_, statusUpdated := h.cfg.Monitor.LatestStatus()
	// Compute a fresh status for the first event, because the cached one can be a second old.
	statusJSON, err := json.Marshal(h.cfg.Monitor.Status(), json.Deterministic(true))
	if err != nil {
		return nil, err
	}

	controller := http.NewResponseController(req.w)
	for statusUpdated != nil && h.mayContinueStream(req.HTTP, isTokenless) {
		controller.SetWriteDeadline(time.Now().Add(streamWriteTimeout))
		// The JSON contains no line breaks, so it fits in a single "data:" line of the server-sent
		// event.
		_, err := fmt.Fprintf(req.w, "id: %d\ndata: %s\n\n", time.Now().UnixMilli(), statusJSON)
		if err != nil || controller.Flush() != nil {
			return nil, nil
		}

		select {
		case <-statusUpdated:
		case <-req.Context().Done():
			return nil, nil
		}
		statusJSON, statusUpdated = h.cfg.Monitor.LatestStatus()
	}
	return nil, nil
}

// mayContinueStream reports whether the client of an open stream may still read the status. A
// stream that was opened without a token ends once a token exists. Any other stream ends with its
// token or its session.
func (h *Handler) mayContinueStream(r *http.Request, isTokenless bool) bool {
	if isTokenless {
		return len(h.cfg.Directory.Operators()) == 0
	}
	_, err := h.authenticateToken(r, Operation{MinRole: RoleMetrics})
	return err == nil
}
