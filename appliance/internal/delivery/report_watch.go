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

// awaitTestReports returns once the provider has reported a delivery or a failure, or after
// testReportTimeout.
func (a Admin) awaitTestReports(req *admin.Request, id message.ID) (testReports, error) {
	for start := time.Now(); ; {
		reports := a.pollTestReports(req, id)
		if reports.Delivered || reports.Failure != "" || time.Since(start) >= testReportTimeout {
			return reports, nil
		}
		if err := retry.Sleep(req.Context(), testReportPollInterval); err != nil {
			return reports, err
		}
	}
}

// status returns the status of a test message that the provider has accepted, or an error if the
// test has failed. Many SMS networks never report, so silence fails only a test of WhatsApp.
//
// WhatsApp accepts free text for anyone, and reports only later that the 24-hour window is closed.
// Its sample template hello_world is no alternative, because only Meta's test numbers may send it.
func (r *testReports) status(channel message.Channel) (message.Status, error) {
	notDelivered := func(format string, args ...any) (message.Status, error) {
		return 0, problem.New(problem.Invalid, "the provider accepted the access token and the "+
			"request, but "+fmt.Sprintf(format, args...))
	}
	const windowHint = "the test is free text, which arrives only if the recipient has messaged " +
		"this number in the last 24 hours"
	switch {
	case r.Delivered:
		return message.Delivered, nil
	case r.Failure != "":
		return notDelivered("then reported %s", r.Failure)
	case channel != message.ChannelWhatsApp:
		return message.Sent, nil
	case r.Sent:
		return notDelivered("reported no delivery within %v; the phone may be offline",
			testReportTimeout)
	}
	return notDelivered("no report arrived within %v; check that your Meta app posts to "+
		"/hooks/whatsapp, and note that %s", testReportTimeout, windowHint)
}
