package reports

import (
	"errors"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/time/rate"

	"forebay/sink"
	"forebay/sink/channel/email"
)

// The sources of delivery reports. These constants are also the values of the "source" label of the
// metric forebay_reports_total.
const (
	reportSourceHTTP = "http" // any provider of the sms or http channel
	// Replies have their own source, because valid reports must not hide that they are rejected.
	reportSourceHTTPReply = "http_reply"
	reportSourceIMAP      = "imap"
	reportSourceMailgun   = "mailgun"
	reportSourcePostmark  = "postmark"
	reportSourceRelay     = "relay" // a mail server that pipes bounces to /hooks/email
	reportSourceResend    = "resend"
	reportSourceSendGrid  = "sendgrid"
	reportSourceSES       = "ses"
	reportSourceWhatsApp  = "whatsapp"
)

var reportSources = []string{reportSourceHTTP, reportSourceHTTPReply, reportSourceIMAP,
	reportSourceMailgun, reportSourcePostmark, reportSourceRelay, reportSourceResend,
	reportSourceSendGrid, reportSourceSES, reportSourceWhatsApp}

// reportOutcome is the result of authenticating and parsing one request or email. It is also the
// value of the "outcome" label of the metric forebay_reports_total.
type reportOutcome string

const (
	reportAccepted reportOutcome = "accepted"
	reportIgnored  reportOutcome = "ignored" // authentic but irrelevant, such as an auto-reply
	// The report failed authentication or could not be read in full.
	reportRejected   reportOutcome = "rejected"
	reportUnreadable reportOutcome = "unreadable"
	// reportUnmatched counts each report within an accepted request or email that concerns no known
	// email or recipient.
	reportUnmatched reportOutcome = "unmatched"
)

const (
	// reportLogInterval is the minimum time between two log lines about delivery reports with the
	// same source and outcome. Without this limit, anyone could flood the log by posting to a
	// /hooks route or by sending emails to the bounce address.
	reportLogInterval = time.Minute
	// failureStreakResetTimeout is how long a source must send no reports before its run of
	// consecutive failures is considered over. It is longer than the first retry intervals of
	// Mailgun, Exim and Postfix.
	failureStreakResetTimeout = time.Hour
	// healthyAfterReportDuration is how long a report source counts as working after it has
	// reported on a message that Forebay sent. While a source is working, bounces in an unsupported
	// format raise no alert. Third-party mail servers choose the format of their bounces, so an
	// unsupported format does not mean that the source is broken.
	healthyAfterReportDuration = 7 * 24 * time.Hour
)

// reportStatsTracker counts incoming delivery reports, and logs those that are rejected or
// unreadable. It also tracks each source's consecutive failures. It is safe for concurrent use.
type reportStatsTracker struct {
	logger      *slog.Logger
	counter     *prometheus.CounterVec
	logLimiters map[sourceAndOutcome]*rate.Limiter // not modified after construction

	mu                          sync.Mutex // guards the following fields
	consecutiveFailuresBySource map[string]sink.ReportFailureStreak
	lastMatchTimeBySource       map[string]time.Time // when recordMessageMatch was last called for each source
}

type sourceAndOutcome struct {
	source  string
	outcome reportOutcome
}

func newReportTracker(logger *slog.Logger, registerer prometheus.Registerer) *reportStatsTracker {
	t := &reportStatsTracker{
		logger: logger,
		counter: promauto.With(registerer).NewCounterVec(prometheus.CounterOpts{
			Name: "forebay_reports_total",
			Help: "Requests and emails with delivery reports, by source and outcome.",
		}, []string{"source", "outcome"}),
		logLimiters:                 map[sourceAndOutcome]*rate.Limiter{},
		consecutiveFailuresBySource: map[string]sink.ReportFailureStreak{},
		lastMatchTimeBySource:       map[string]time.Time{},
	}
	outcomes := []reportOutcome{reportAccepted, reportIgnored, reportRejected, reportUnreadable,
		reportUnmatched}
	for _, source := range reportSources {
		for _, outcome := range outcomes {
			// Create the series now, so that it is exported with the value 0.
			t.counter.WithLabelValues(source, string(outcome))
			t.logLimiters[sourceAndOutcome{source, outcome}] =
				rate.NewLimiter(rate.Every(reportLogInterval), 1)
		}
	}
	return t
}

// recordSuccess records that source sent an authentic and readable HTTP request or email, which
// contained reportCount delivery reports. A report that the provider has signed resets the source's
// count of consecutive failures. A report that arrives by email does not reset the count here,
// because anyone can send an email. For such a report, recordMessageMatch resets the count once the
// report has been matched to a message that Forebay sent.
func (t *reportStatsTracker) recordSuccess(source string, reportCount int) {
	if reportCount == 0 {
		t.counter.WithLabelValues(source, string(reportIgnored)).Inc()
		return
	}
	t.counter.WithLabelValues(source, string(reportAccepted)).Inc()
	if source != reportSourceRelay && source != reportSourceIMAP {
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.consecutiveFailuresBySource, source)
	}
}

// recordMessageMatch records that a report from source is about a message that Forebay sent. It
// resets the source's count of consecutive failures.
func (t *reportStatsTracker) recordMessageMatch(source string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.consecutiveFailuresBySource, source)
	t.lastMatchTimeBySource[source] = time.Now()
}

// recordMatch counts a report about an email, given its error from applyEmailReports.
func (t *reportStatsTracker) recordMatch(source string, err error) {
	if err == nil {
		t.recordMessageMatch(source)
	} else if isUnmatched(err) {
		t.recordUnmatched(source)
	}
}

func (t *reportStatsTracker) recordUnmatched(source string) {
	t.counter.WithLabelValues(source, string(reportUnmatched)).Inc()
}

// recordFailure records a report whose outcome is reportRejected or reportUnreadable.
func (t *reportStatsTracker) recordFailure(source string, outcome reportOutcome, cause error) {
	t.counter.WithLabelValues(source, string(outcome)).Inc()
	causeText := sink.SummarizeResponse(cause.Error())
	t.mu.Lock()
	run := t.consecutiveFailuresLocked(source)
	isWorking := time.Since(t.lastMatchTimeBySource[source]) < healthyAfterReportDuration
	if !isWorking || !errors.Is(cause, email.ErrUnsupportedBounce) {
		run = sink.ReportFailureStreak{Source: source, Count: run.Count + 1, LastAt: time.Now(),
			LastCause: causeText}
		t.consecutiveFailuresBySource[source] = run
	}
	t.mu.Unlock()
	if t.logLimiters[sourceAndOutcome{source, outcome}].Allow() {
		t.logger.Warn("cannot use a delivery report", "source", source, "outcome", outcome,
			"cause", causeText, "consecutive_failures", run.Count)
	}
}

// recordAccountFailure is like recordFailure, for a provider at which each account has its own
// credentials. Accounts enter and know its URLs, so a failure starts no run, and raises no alert.
func (t *reportStatsTracker) recordAccountFailure(
	source string, outcome reportOutcome, cause error,
) {
	t.counter.WithLabelValues(source, string(outcome)).Inc()
	if t.logLimiters[sourceAndOutcome{source, outcome}].Allow() {
		t.logger.Info("cannot use a delivery report", "source", source, "outcome", outcome,
			"cause", sink.SummarizeResponse(cause.Error()))
	}
}

// listConsecutiveFailures returns the ongoing runs of consecutive failed reports, sorted by source.
func (t *reportStatsTracker) listConsecutiveFailures() (runs []sink.ReportFailureStreak) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, source := range reportSources {
		if run := t.consecutiveFailuresLocked(source); run.Count > 0 {
			run.LastAt = run.LastAt.UTC()
			runs = append(runs, run)
		}
	}
	return runs
}

func (t *reportStatsTracker) consecutiveFailuresLocked(source string) sink.ReportFailureStreak {
	if run := t.consecutiveFailuresBySource[source]; time.Since(run.LastAt) < failureStreakResetTimeout {
		return run
	}
	return sink.ReportFailureStreak{}
}
