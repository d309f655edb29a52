package operations

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

// TestDeliveryContinuesWhenAuxiliaryComponentsFail causes three failures on a running node: the
// status page's listener is closed, the node's configuration file is invalid, and the alert
// receiver never responds. Messages must still be accepted, stored and delivered.
func TestDeliveryContinuesWhenAuxiliaryComponentsFail(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		var alertReceived atomic.Bool
		alertReceiver := sim.NewServer(t, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			io.Copy(io.Discard, r.Body) // otherwise the server does not notice that the client has disconnected
			alertReceived.Store(true)
			<-r.Context().Done()
		}))
		opsListener := sim.Listen(t)
		file := appliancetest.NewConfigFile(t, fmt.Sprintf("alerts: {webhook_url: %q}\n", alertReceiver.URL)+
			"channels: {webhook: {allow_http: true, allow_cidrs: [127.0.0.0/8]}}\n")
		n := appliancetest.StartFromFile(t, file, func(o *appliance.Options) {
			o.Listeners = map[string]net.Listener{"ops": opsListener}
		})

		must(t, "close the listener", opsListener.Close())
		file.Write("not: [yaml")
		n.ReloadConfig()
		appliancetest.EventuallyWithSlowPolling(t, 2*time.Minute, "the node has encountered all three faults",
			func() bool {
				s, err := n.Admin.Status(t.Context())
				isAlertFiring := func(name string) bool {
					return slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool { return a.Name == name })
				}
				bothFiring := isAlertFiring("component_unavailable") && isAlertFiring("config_drift")
				return err == nil && bothFiring && alertReceived.Load()
			})

		receiver := appliancetest.NewWebhookReceiver(t)
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": receiver.URL + "/in", "body": "b"})
		n.WaitForStatus(id, "delivered")
		if status, r := acceptance.GetReadiness(t, n); status != http.StatusOK {
			t.Errorf("/readyz: got %d, %+v; want 200", status, r)
		}
		must(t, "stop", n.Stop())
	})
}
