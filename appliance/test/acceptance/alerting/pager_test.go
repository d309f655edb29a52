package alerting

import (
	"net/http"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/internal/monitor"
)

// pager receives the notifications of one process, whatever the state of the node's network. They
// may be read once that process has stopped.
type pager struct {
	monitor.Sender // nil, because the node sends no email

	notifications []monitor.Notification
}

func (p *pager) AlertTransport() http.RoundTripper { return p }

func (p *pager) RoundTrip(req *http.Request) (*http.Response, error) {
	var n monitor.Notification
	if err := json.UnmarshalRead(req.Body, &n); err != nil {
		return nil, err
	}
	p.notifications = append(p.notifications, n)
	return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody}, nil
}

func isFiring(n monitor.Notification) bool { return n.Type == "alert.firing" }

func isPage(n monitor.Notification) bool {
	return isFiring(n) && n.Alert.Severity == monitor.SeverityCritical
}

// countOpenPages returns the number of pages that were open at the given time.
func (p *pager) countOpenPages(at time.Time) int {
	open := map[[2]string]bool{}
	for _, n := range p.notifications {
		switch key := [2]string{n.Alert.Name, n.Alert.Subject}; {
		case n.Timestamp.After(at):
		case isPage(n):
			open[key] = true
		case !isFiring(n):
			delete(open, key)
		}
	}
	return len(open)
}
