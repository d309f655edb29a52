package delivery

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	testReportTimeout      = 20 * time.Second // how long a provider test waits for its report
	testReportPollInterval = 250 * time.Millisecond
	// reportWatchDuration is how long a node remembers a test message after the last poll. It must
	// outlast the request to the provider, during which nobody polls.
	reportWatchDuration = time.Hour

	routePollTestReports = "NODE /providers/test-reports"
)

// reportWatch collects the delivery reports about the messages of provider tests, which are in no
// store. A report can reach any node, so the testing node polls all of them. The zero value is
// ready to use.
type reportWatch struct {
	mu   sync.Mutex
	byID map[message.ID]*watchedMessage
}

type watchedMessage struct {
	polledAt time.Time
	reports  testReports
}

// testReports summarizes the reports about one test message. Nodes send it to each other.
type testReports struct {
	Sent      bool   `json:"sent"`
	Delivered bool   `json:"delivered"`
	Failure   string `json:"failure"` // the provider's code and the reason, if it reported one
}

func (r *testReports) merge(other testReports) {
	r.Sent, r.Delivered = r.Sent || other.Sent, r.Delivered || other.Delivered
	r.Failure = cmp.Or(r.Failure, other.Failure)
}

// poll returns the reports that this node has received since the first call for id.
func (w *reportWatch) poll(id message.ID) testReports {
	w.mu.Lock()
	defer w.mu.Unlock()
	maps.DeleteFunc(w.byID, func(_ message.ID, m *watchedMessage) bool {
		return time.Since(m.polledAt) > reportWatchDuration
	})
	if w.byID == nil {
		w.byID = map[message.ID]*watchedMessage{}
	}
	m := cmp.Or(w.byID[id], &watchedMessage{})
	w.byID[id], m.polledAt = m, time.Now()
	return m.reports
}

// ObserveReports passes authenticated delivery reports to the provider tests that wait for them.
func (rt *Router) ObserveReports(reports []message.Report) {
	w := &rt.reportWatch
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := range reports {
		r := &reports[i]
		switch m := w.byID[r.ID]; {
		case m == nil:
		case r.Failure != nil:
			m.reports.Failure = fmt.Sprintf("error %s: %s", r.Failure.ChannelCode, r.Failure.Message)
		case r.Status == message.Sent:
			m.reports.Sent = true
		default:
			m.reports.Delivered = true
		}
	}
}

func (a Admin) pollLocalTestReports(
	_ context.Context, _ admin.NodeRequest, id message.ID,
) (testReports, error) {
	return a.Router.reportWatch.poll(id), nil
}

// pollTestReports polls all nodes. A node that does not respond counts as having no report.
func (a Admin) pollTestReports(req *admin.Request, id message.ID) testReports {
	reports := a.Router.reportWatch.poll(id)
	nodeReq := admin.NodeRequest{Route: routePollTestReports, Body: id}
	admin.CallOtherNodes(req.Context(), req.Nodes, nodeReq, func(r testReports, _ error) {
		reports.merge(r)
	})
	return reports
}

// awaitWhatsAppDelivery returns nil if WhatsApp reports that it has delivered a test message.
//
// WhatsApp accepts free text for anyone, and reports only later that the 24-hour window is closed.
// Its sample template hello_world is no alternative, because only Meta's test numbers may send it.
func (a Admin) awaitWhatsAppDelivery(req *admin.Request, provider string, id message.ID) error {
	notDelivered := func(format string, args ...any) error {
		return problem.New(problem.Invalid, "WhatsApp accepted the access token and the request, "+
			"but "+fmt.Sprintf(format, args...))
	}
	const windowHint = "the test is free text, which arrives only if the recipient has messaged " +
		"this number in the last 24 hours"
	if !a.Router.ActiveChannels.Load().hasDeliveryReports(provider) {
		return notDelivered("delivery is unconfirmed, because its reports need app_secret_file; %s",
			windowHint)
	}
	for start := time.Now(); ; {
		switch reports := a.pollTestReports(req, id); {
		case reports.Delivered:
			return nil
		case reports.Failure != "":
			return notDelivered("then reported %s", reports.Failure)
		case time.Since(start) < testReportTimeout:
		case reports.Sent:
			return notDelivered("reported no delivery within %v; the phone may be offline",
				testReportTimeout)
		default:
			return notDelivered("no report arrived within %v; check that your Meta app posts to "+
				"/hooks/whatsapp, and note that %s", testReportTimeout, windowHint)
		}
		if err := retry.Sleep(req.Context(), testReportPollInterval); err != nil {
			return err
		}
	}
}
