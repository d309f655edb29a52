package alerting

import (
	"fmt"
	"math"
	"strconv"
	"strings"
)

// The columns of the tables. Except for runs, lower is better.
const (
	runs             = iota
	needlessPages    // while nothing is wrong, not counting fallbackPages
	fallbackPages    // about a fallback whose own messages arrive
	missedOutages    // after a restart, an outage must be reported again
	minutesToPage    // summed over the outages that are neither missed nor covered by a fallback
	silentMinutes    // of such outages, and of missed ones, without an open page
	repeatedPages    // about an outage that has been reported
	pagesLeftOpen    // at the end of the recovery
	expiredCodes     // although their provider or its fallback works
	strandedMessages // have waited for two minutes beside a provider that works
	refusedRequests  // by providers
	lateCodes        // have a fallback message, and took more than ten seconds to reach any provider
	paidFallbacks    // fallback messages that were sent, other than login codes
	columnCount
)

type totals [columnCount]float64

func (t *totals) add(other totals) {
	for column, value := range other {
		t[column] += value
	}
}

// table holds the totals of each situation, by name.
type table map[string]*totals

const (
	nameWidth  = 40
	sumRowName = "all"
)

var columnNames = [columnCount]string{"runs", "needless", "fallback", "missed", "minutes",
	"silent", "repeated", "open", "codes", "stranded", "refused", "late", "paid"}

func rowNames() (names []string) {
	for _, s := range situations {
		names = append(names, s.name)
	}
	return append(names, sumRowName)
}

func newTable() table {
	t := table{}
	for _, name := range rowNames() {
		t[name] = &totals{}
	}
	return t
}

func (t table) String() string {
	var text strings.Builder
	fmt.Fprintf(&text, "%-*s", nameWidth, "situation")
	for _, name := range columnNames {
		fmt.Fprintf(&text, "%9s", name)
	}
	for _, name := range rowNames() {
		fmt.Fprintf(&text, "\n%-*s", nameWidth, name)
		for _, value := range t[name] {
			fmt.Fprintf(&text, "%9.0f", value)
		}
	}
	return text.String() + "\n"
}

// parseTable is the inverse of table.String.
func parseTable(text string) (_ table, err error) {
	t := newTable()
	for _, line := range strings.Split(strings.TrimSpace(text), "\n")[1:] {
		fields := strings.Fields(line)
		nameEnd := max(0, len(fields)-columnCount)
		row := t[strings.Join(fields[:nameEnd], " ")]
		if row == nil {
			return nil, fmt.Errorf("no situation matches the row %q", line)
		}
		for column, field := range fields[nameEnd:] {
			if row[column], err = strconv.ParseFloat(field, 64); err != nil {
				return nil, err
			}
		}
	}
	return t, nil
}

// tolerance returns by how much a total may exceed its recorded value. The seeds fix the traffic
// and the responses, but not the order of goroutines, which decides when a message is retried.
func tolerance(column int, recorded float64) float64 {
	switch column {
	case runs, fallbackPages, missedOutages:
		return 0
	case minutesToPage, silentMinutes:
		return max(1, recorded/10)
	}
	return recorded / 10
}

// regressionsFrom describes the totals that are worse than those in recorded.
func (t table) regressionsFrom(recorded table) (regressions []string) {
	for _, name := range rowNames() {
		for column, old := range recorded[name] {
			if got := math.Round(t[name][column]); got > old+tolerance(column, old) {
				regressions = append(regressions,
					fmt.Sprintf("%s: %s has risen from %v to %v", name, columnNames[column], old, got))
			}
		}
	}
	return regressions
}
