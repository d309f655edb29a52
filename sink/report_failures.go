package sink

import "time"

// ReportFailureStreak describes a run of consecutive delivery reports from one source, all of which
// Forebay rejected or could not parse.
type ReportFailureStreak struct {
	Source    string    `json:"source"` // a value of the label source of forebay_reports_total
	Count     int       `json:"count"`  // the number of consecutive failed reports
	LastAt    time.Time `json:"last_at"`
	LastCause string    `json:"last_cause"` // contains no secrets and no recipient addresses
}
