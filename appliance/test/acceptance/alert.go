package acceptance

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"testing"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
)

// AlertReceiver is an HTTP server that records a node's alert notifications.
type AlertReceiver struct {
	*httptest.Server
	mu            sync.Mutex // guards notifications
	notifications []string   // in order of arrival, such as "alert.firing disk"
}

func NewAlertReceiver(t *testing.T) *AlertReceiver {
	r := &AlertReceiver{}
	r.Server = sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		var n monitor.Notification
		if err := json.NewDecoder(req.Body).Decode(&n); err != nil || n.Alert.Remediation == "" ||
			n.Alert.Since.IsZero() || n.Alert.Severity == "" {
			t.Errorf("notification %+v: %v", n, err)
		}
		r.mu.Lock()
		defer r.mu.Unlock()
		r.notifications = append(r.notifications, n.Type+" "+n.Alert.Name)
	}))
	t.Cleanup(r.Close)
	return r
}

// Take returns the notifications that have arrived since the last call.
func (r *AlertReceiver) Take() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	notifications := r.notifications
	r.notifications = nil
	return notifications
}

func (r *AlertReceiver) HasReceived(notification string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Contains(r.notifications, notification)
}

// IsAlertFiring reports whether the node's status currently lists the alert.
func IsAlertFiring(c appliancetest.AdminAPI, name string) bool {
	s, err := c.Status(context.Background())
	return err == nil && slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool { return a.Name == name })
}
