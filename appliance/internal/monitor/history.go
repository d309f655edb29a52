package monitor

import (
	"math"
	"slices"
	"sort"
	"time"

	"forebay/wal/message"
)

const (
	historyPointIntervalSeconds = 5 // time between history points
	maxHistoryPoints            = 3600 / historyPointIntervalSeconds
)

type historyColumn struct {
	name  string
	value func(*Status) float64
}

var historyColumns = slices.Concat(nodeColumns, deliveryColumns())

// deliveryColumns returns the columns that describe the whole cluster. The time to send and the
// numbers of sent and failed messages cover the minute before each point.
func deliveryColumns() []historyColumn {
	var columns []historyColumn
	for p := range message.Priority(message.NumPriorities) {
		p99 := func(s *Status) float64 {
			return s.Deliveries.Priorities[p].LastMinute.TimeToSend.P99
		}
		columns = append(columns, historyColumn{"delivery_p99_" + p.String(), p99})
	}
	addForEachChannel := func(prefix string, count func(ChannelDeliveries) int) {
		isSent := func(c message.Channel) bool { return c != message.ChannelArchive }
		for _, name := range message.ChannelNames(isSent) {
			columns = append(columns, historyColumn{prefix + name, func(s *Status) float64 {
				return float64(count(s.Deliveries.Channel(name)))
			}})
		}
	}
	addForEachChannel("sent_", func(c ChannelDeliveries) int { return c.LastMinute.Sent })
	addForEachChannel("failed_", func(c ChannelDeliveries) int { return c.LastMinute.Failed })
	addForEachChannel("waiting_", func(c ChannelDeliveries) int { return c.Waiting.Count })
	return columns
}

var nodeColumns = []historyColumn{
	{"accepted_rate", func(s *Status) float64 { return s.Intake.AcceptedRate }},
	{"rejected_rate", func(s *Status) float64 { return s.Intake.RejectedRate }},
	{"stored_rate", func(s *Status) float64 { return s.Store.RowsPerSecond }},
	{"p50", func(s *Status) float64 { return s.Intake.Latency.P50 }},
	{"p99", func(s *Status) float64 { return s.Intake.Latency.P99 }},
	{"backlog_critical", func(s *Status) float64 { return float64(s.WAL.Backlog["critical"]) }},
	{"backlog_high", func(s *Status) float64 { return float64(s.WAL.Backlog["high"]) }},
	{"backlog_normal", func(s *Status) float64 { return float64(s.WAL.Backlog["normal"]) }},
	{"backlog_low", func(s *Status) float64 { return float64(s.WAL.Backlog["low"]) }},
	{"pressure", func(s *Status) (highestValue float64) {
		if s.Pressure != nil {
			for _, signal := range s.Pressure.Signals {
				highestValue = max(highestValue, signal.Value)
			}
		}
		return highestValue
	}},
	{"memory", func(s *Status) float64 {
		if s.Memory == nil || s.Memory.LimitBytes == 0 {
			return 0
		}
		return float64(s.Memory.UsedBytes) / float64(s.Memory.LimitBytes)
	}},
}

var historyColumnNames = func() (names []string) {
	for _, c := range historyColumns {
		names = append(names, c.name)
	}
	return names
}()

// historyPoint is one sample: a Unix time in seconds, followed by one value per history column.
type historyPoint []float64

// StatusHistory is the response to GET /history.json. Points are ordered oldest first and cover at
// most one hour. There are no points for times when the node was not running.
type StatusHistory struct {
	Columns []string       `json:"columns"` // names of the values that follow a point's timestamp
	Points  []historyPoint `json:"points"`
}

func (h *StatusHistory) add(s *Status) historyPoint {
	p := historyPoint{float64(s.MeasuredAt.Unix())}
	for _, c := range historyColumns {
		p = append(p, math.Round(c.value(s)*1e5)/1e5) // charts do not need more precision
	}
	// If the clock was set back, drop the points that now lie in the future.
	firstLaterIndex := sort.Search(len(h.Points), func(i int) bool { return h.Points[i][0] >= p[0] })
	h.Points = append(h.Points[:firstLaterIndex:firstLaterIndex], p)
	h.Points = h.Points[max(0, len(h.Points)-maxHistoryPoints):]
	return p
}

// pointsAfter returns the points after t. The result shares the points' memory with h, which is
// safe because a point is never modified.
func (h *StatusHistory) pointsAfter(t time.Time) StatusHistory {
	afterUnixSeconds := float64(t.Unix())
	first := sort.Search(len(h.Points), func(i int) bool { return h.Points[i][0] > afterUnixSeconds })
	return StatusHistory{Columns: historyColumnNames, Points: slices.Clone(h.Points[first:])}
}
