package main

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/httpapi/admin"
	"forebay/raftstate/breaker"
	"forebay/raftstate/roster"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
	"forebay/wal"
	"forebay/wal/message"
)

func statusCommand(a *app) *cobra.Command {
	var watch bool
	cmd := newCommand("status", a.withClient(func(ctx context.Context, c *admin.Client, _ []string) error {
		if watch {
			return watchStatus(ctx, a, c)
		}
		s, err := fetchStatus(ctx, c)
		if err != nil {
			return err
		}
		return a.print(s, func(w io.Writer, _ any) { printStatus(w, s) })
	}))
	cmd.Flags().BoolVarP(&watch, "watch", "w", false, "")
	return cmd
}

func fetchStatus(ctx context.Context, c *admin.Client) (monitor.Status, error) {
	return admin.CallWithTimeout[monitor.Status](ctx, c, routeFor("status"))
}

// watchStatus prints the status every second until ctx is canceled. In text mode it keeps running
// while the node restarts.
func watchStatus(ctx context.Context, a *app, c *admin.Client) error {
	if _, err := fetchStatus(ctx, c); err != nil {
		return err
	}
	for {
		s, err := fetchStatus(ctx, c)
		if ctx.Err() != nil {
			return nil
		}
		if a.outputFormat == "json" {
			if err == nil {
				err = a.printJSON(s)
			}
			if err != nil {
				return err
			}
		} else if err := renderStatusScreen(a.stdout, s, err); err != nil {
			return err
		}
		_ = retry.Sleep(ctx, time.Second)
	}
}

func renderStatusScreen(out io.Writer, s monitor.Status, fetchErr error) error {
	var buf bytes.Buffer
	t := tabwriter.NewWriter(&buf, 0, 0, 2, ' ', 0)
	if fetchErr != nil {
		printRow(t, "unreachable", fetchErr)
	} else {
		printStatus(t, s)
	}
	_ = t.Flush() // writes to a bytes.Buffer cannot fail
	text := buf.String()
	if size := terminalSize(out); size != nil {
		text = "\x1b[H\x1b[J" + fitToTerminal(text, size)
	}
	if _, err := io.WriteString(out, text); err != nil {
		return fmt.Errorf("write output: %w", err)
	}
	return nil
}

// fitToTerminal wraps a two-column table to the terminal's width, and drops the lines that do not
// fit the terminal's height. The result does not end with a newline, because a newline on the
// terminal's last row would scroll the screen.
func fitToTerminal(text string, size *unix.Winsize) string {
	if size.Col == 0 || size.Row == 0 {
		return text
	}
	lines := strings.Split(strings.TrimSuffix(text, "\n"), "\n")
	// Each line has a label column and a value column. The value on the first line is a single
	// word, so the last double space on that line marks the end of the label column.
	labelWidth := strings.LastIndex(lines[0], "  ") + 2
	var rows []string
	for _, line := range lines {
		rows = append(rows, wrapLine(line, int(size.Col), labelWidth)...)
	}
	return strings.Join(rows[:min(len(rows), int(size.Row))], "\n")
}

func wrapLine(line string, columns, indent int) (parts []string) {
	if columns < 3*indent {
		indent = 0
	}
	for rest := []rune(line); ; {
		if len(rest) <= columns {
			return append(parts, string(rest))
		}
		end := columns
		for i := columns; i > indent; i-- {
			if rest[i] == ' ' {
				end = i
				break
			}
		}
		parts = append(parts, strings.TrimRight(string(rest[:end]), " "))
		rest = []rune(strings.Repeat(" ", indent) + strings.TrimLeft(string(rest[end:]), " "))
	}
}

func formatSeconds(s float64) string {
	d, unit := time.Duration(s*float64(time.Second)), time.Millisecond
	if d >= time.Second {
		unit = time.Second
	}
	return config.FormatDuration(d.Round(unit))
}

// printStatus prints the health, alerts and deliveries first, and then the components in the order
// in which a message passes through them.
func printStatus(w io.Writer, s monitor.Status) {
	printRowf := func(name, format string, args ...any) { printRow(w, name, fmt.Sprintf(format, args...)) }

	health := cmp.Or(s.Health, "-")
	// Omit s.Reason if it equals the summary of the first alert, which is printed on the next line.
	if s.Reason != "" && (len(s.Alerts) == 0 || s.Alerts[0].Summary != s.Reason) {
		health += ": " + s.Reason
	}
	printRow(w, "health", health)

	printAlerts(w, s.Alerts, false)
	printAlerts(w, s.SilencedAlerts, true)
	printFailingProviders(w, s.FailingProviders)
	printDeliveries(w, s.Deliveries)
	printFailingCustomers(w, &s)

	printRowf("node", "%d, version %s, up %s", s.Node, s.Version, formatSeconds(s.UptimeSeconds))
	if p := s.Pressure; p != nil && len(p.Signals) > 0 {
		printRowf("pressure", "%s, highest: %s at %.0f %% of its limit",
			p.Level, p.Signals[0].Name, 100*p.Signals[0].Value)
	}

	intake := &s.Intake
	printRowf("intake", "%.0f/s, %d accepted since startup; latency %s",
		intake.AcceptedRate, intake.AcceptedTotal, formatQuantiles(intake.Latency))

	var rejectionTexts, backlogs []string
	for _, code := range slices.Sorted(maps.Keys(intake.RejectedByCode)) {
		rejectionTexts = append(rejectionTexts, fmt.Sprintf("%s %d", code, intake.RejectedByCode[code]))
	}
	if len(rejectionTexts) > 0 {
		printRow(w, "rejected", strings.Join(rejectionTexts, ", "))
	}

	for p := range message.Priority(message.NumPriorities) {
		backlogs = append(backlogs, fmt.Sprintf("%s %d", p, s.WAL.Backlog[p.String()]))
	}
	replicaWarning := ""
	if s.WAL.LacksReplica {
		replicaWarning = "; NOT REPLICATED"
	}
	printRowf("wal", "%s; oldest %s; %s on disk; append latency %s%s",
		strings.Join(backlogs, ", "), formatSeconds(s.WAL.OldestAgeSeconds),
		humanize.IBytes(s.WAL.DiskBytes), formatQuantiles(s.WAL.AppendLatency), replicaWarning)

	if u := s.WAL.DiskUsage; u != (wal.DiskUsage{}) {
		size := func(bytes int64) string { return humanize.IBytes(uint64(bytes)) }
		printRowf("", "on disk: %s not yet stored, %s retained after storing, %s replicas of "+
			"other nodes, %s idempotency keys, %s deleted but not yet reclaimed",
			size(u.PendingBytes), size(u.RetainedBytes), size(u.ReplicaBytes),
			size(u.IdempotencyKeyBytes), size(u.ReclaimableBytes))
	}

	printRow(w, "verified", formatLastVerification(&s.WAL))
	printRowf("store", "%s, %s; %.0f rows/s; last batch %.0f rows, batch latency %s",
		s.Store.Kind, formatStoreState(&s.Store), s.Store.RowsPerSecond, s.Store.LastBatchRows,
		formatQuantiles(s.Store.Latency))

	printProviders(w, &s)
	printRow(w, "cluster", formatCluster(s.Raft))

	driftNote := ""
	if len(s.Config.KeysDifferingFromFiles) > 0 {
		driftNote = "; this node's files differ in " + monitor.JoinFirstNames(s.Config.KeysDifferingFromFiles)
	}
	printRowf("config", "version %d, loaded %s%s", s.Config.Version, formatLocalTime(s.Config.LoadedAt), driftNote)
}

// Lists that grow with the number of customers are cut to these lengths.
const (
	maxPrintedProblems  = 3
	maxPrintedProviders = 5
)

// printAlerts prints the first few alerts of each name, and counts the others.
func printAlerts(w io.Writer, alerts []monitor.Alert, areSilenced bool) {
	var names []string
	byName := map[string][]monitor.Alert{}
	for _, a := range alerts {
		if byName[a.Name] == nil {
			names = append(names, a.Name)
		}
		byName[a.Name] = append(byName[a.Name], a)
	}
	for _, name := range names {
		var omitted []string
		for i, a := range byName[name] {
			switch title := strings.TrimSpace(a.Name + " " + a.Subject); {
			case i >= maxPrintedProblems:
				omitted = append(omitted, a.Subject)
			case areSilenced:
				printRow(w, "silenced", title+": "+a.Summary)
			case a.HasEnded:
				printRow(w, "just ended", title+": "+a.Summary)
			default:
				printRow(w, a.Severity, title+", since "+formatLocalTime(a.Since)+": "+a.Summary)
				printRow(w, "", "→ "+a.Remediation)
			}
		}
		if len(omitted) > 0 {
			printRow(w, "", "also "+name+": "+monitor.JoinFirstNames(omitted)+
				"; see `forebay status --output json`")
		}
	}
}

func printFailingProviders(w io.Writer, providers []roster.FailingProvider) {
	for _, p := range providers[:min(len(providers), maxPrintedProblems)] {
		printRow(w, "failing", fmt.Sprintf("provider %s: no message has arrived since %s; %s",
			p.Provider, formatLocalTime(p.Since), p.Cause))
	}
	if omitted := len(providers) - maxPrintedProblems; omitted > 0 {
		printRow(w, "", fmt.Sprintf("and %d more; see `forebay status --output json`", omitted))
	}
}

// printFailingCustomers counts the webhook receivers and the accounts that are failing, and
// prints those with the most queued messages.
func printFailingCustomers(w io.Writer, s *monitor.Status) {
	if b := s.Webhooks.FailingReceiverBacklog; b.ReceiverCount > 0 {
		printRow(w, "receivers", fmt.Sprintf("%d failing, %d webhooks queued; see "+
			"`forebay endpoint list`", b.ReceiverCount, b.MessageCount))
		for _, r := range b.TopReceivers[:min(len(b.TopReceivers), maxPrintedProblems)] {
			name := strings.TrimPrefix(r.Account+" at "+r.Host, " at ")
			printRow(w, "", fmt.Sprintf("%s: %d queued; %s", name, r.PendingMessages, r.Cause))
		}
	}
	if f := s.FailingAccounts; f.Count > 0 {
		queued := 0
		for _, count := range f.MessagesByChannel {
			queued += count
		}
		printRow(w, "accounts", fmt.Sprintf("%d failing (%d because of their own credentials), "+
			"%d messages queued; see `forebay breaker list`", f.Count, f.OwnCredentials.Count, queued))
		for _, a := range f.Top[:min(len(f.Top), maxPrintedProblems)] {
			printRow(w, "", fmt.Sprintf("%s at %s: %d queued; %s",
				a.Account, a.Provider, a.Messages, a.Cause))
		}
	}
}

// printProviders prints a row for each channel and for each named provider. If there are many
// providers, it prints only the first few that need attention, and counts the others.
func printProviders(w io.Writer, s *monitor.Status) {
	isChannel := func(c dispatch.ChannelStats) bool {
		channel, ok := message.ParseChannel(c.Name)
		return ok && channel == channel.Transport() // a provider can be named sms
	}
	providerCount := len(slices.DeleteFunc(slices.Clone(s.Channels), isChannel))

	var urgent, healthy []dispatch.ChannelStats
	for _, c := range s.Channels {
		switch {
		case providerCount <= maxPrintedProviders, isChannel(c):
			printProvider(w, &c, s)
		case !c.ThrottledUntil.IsZero() || isProviderFailing(&c, s):
			urgent = append(urgent, c)
		default:
			healthy = append(healthy, c)
		}
	}

	slices.SortStableFunc(urgent, func(a, b dispatch.ChannelStats) int {
		return cmp.Compare(b.QueuedCount+b.DeferredCount, a.QueuedCount+a.DeferredCount)
	})
	for _, c := range urgent[:min(len(urgent), maxPrintedProviders)] {
		printProvider(w, &c, s)
	}

	if len(urgent) <= maxPrintedProviders && len(healthy) == 0 {
		return
	}
	text := fmt.Sprintf("%d healthy; see `forebay provider list`", len(healthy))
	if omitted := len(urgent) - maxPrintedProviders; omitted > 0 {
		text = fmt.Sprintf("%d more in need of attention, %s", omitted, text)
	}
	printRow(w, "providers", text)
}

func isProviderFailing(c *dispatch.ChannelStats, s *monitor.Status) bool {
	return c.StopReason != "" || c.MailboxError != "" || areMessagesRejected(c.Name, s) ||
		ownBreaker(c.Name, s).State != breaker.StateClosed
}

func areMessagesRejected(provider string, s *monitor.Status) bool {
	isListed := func(p roster.FailingProvider) bool { return p.Provider == provider }
	isAlert := func(a monitor.Alert) bool {
		return a.Name == "messages_rejected" && a.Subject == provider && !a.HasEnded
	}
	return slices.ContainsFunc(s.FailingProviders, isListed) ||
		slices.ContainsFunc(slices.Concat(s.Alerts, s.SilencedAlerts), isAlert)
}

// ownBreaker returns the breaker of a provider as a whole. ChannelStats.BreakerState cannot tell
// its state, because it includes the breakers of webhook hosts and accounts.
func ownBreaker(provider string, s *monitor.Status) breaker.Status {
	for _, b := range s.Breakers {
		if b.Name == provider {
			return b
		}
	}
	return breaker.Status{State: breaker.StateClosed}
}

func printProvider(w io.Writer, c *dispatch.ChannelStats, s *monitor.Status) {
	printRow(w, c.Name, fmt.Sprintf("%.0f/s, %s; %d queued, %d in flight, %d deferred; "+
		"all nodes, last hour: %s sent, %s failed", c.SendRate, formatProviderState(c, s),
		c.QueuedCount, c.InFlightCount, c.DeferredCount,
		formatCountIn(s.Deliveries.Hour, c.SentCount), formatCountIn(s.Deliveries.Hour, c.FailedCount)))
}

// printDeliveries prints the cluster's deliveries: the total, each channel and each priority.
func printDeliveries(w io.Writer, d monitor.Deliveries) {
	printRow(w, "deliveries", formatDeliveries(d.Total, &d))
	for _, c := range d.Channels {
		printRow(w, "", c.Name+": "+formatDeliveries(c, &d))
	}
	for _, p := range d.Priorities {
		if p.LastHour.Sent > 0 && p.LastHour.Sent < d.Total.LastHour.Sent {
			printRow(w, "", p.Name+" priority, "+formatLastHour(p.LastHour, d.Hour))
		}
	}
	if hour := d.Callbacks.LastHour; hour.Sent+hour.Failed > 0 {
		printRow(w, "callbacks", formatLastHour(hour, d.Hour))
	}
	if len(d.Uncounted) > 0 {
		printRow(w, "", "cannot count the messages of "+strings.Join(d.Uncounted, " and "))
	}
	for _, node := range d.Hour.UncountedNodes {
		printRow(w, "", fmt.Sprintf("node %d's counts are missing for some of the hour", node))
	}
}

func formatDeliveries(c monitor.ChannelDeliveries, d *monitor.Deliveries) string {
	text := fmt.Sprint(c.Waiting.Count, " waiting")
	switch isPartial := len(d.Uncounted) > 0; {
	case c.Waiting.Count == 0 && (isPartial || d.Estimated):
		text = "unknown number waiting"
	case isPartial:
		text = "at least " + text
	case d.Estimated:
		text = "about " + text
	}
	if c.Waiting.OldestSeconds > 0 {
		text += ", oldest " + formatSeconds(c.Waiting.OldestSeconds)
	}
	if c.Waiting.Scheduled > 0 {
		text += fmt.Sprintf(", %d scheduled", c.Waiting.Scheduled)
	}
	return text + "; " + formatLastHour(c.LastHour, d.Hour)
}

func formatCountIn(period monitor.Period, count int) string {
	if period.IsPartial() {
		return fmt.Sprint("at least ", count)
	}
	return fmt.Sprint(count)
}

func formatLastHour(hour monitor.OutcomeSummary, period monitor.Period) string {
	text := "last hour: " + formatCountIn(period, hour.Sent) + " sent"
	if times := hour.TimeToSend; times.P99 > 0 {
		text += fmt.Sprintf(" (p50 %s, p99 %s)", formatSeconds(times.P50), formatSeconds(times.P99))
	}
	return text + ", " + formatCountIn(period, hour.Failed) + " failed"
}

func formatLastVerification(l *monitor.WALStatus) string {
	switch {
	case l.UnqueuedMessages > 0:
		return fmt.Sprintf("%d pending messages are MISSING from the queue", l.UnqueuedMessages)
	case l.MissingMessages > 0:
		return fmt.Sprintf("%d messages are MISSING", l.MissingMessages)
	case l.RecoverableMessages > 0:
		return fmt.Sprintf("the database has lost %d messages, which are being stored again from "+
			"the WAL", l.RecoverableMessages)
	case l.VerifiedAt.IsZero():
		return "no successful verification since startup"
	}
	return "no messages missing as of " + formatLocalTime(l.VerifiedAt)
}

func formatStoreState(s *monitor.StoreStatus) string {
	state := "up"
	if s.Up && s.DownSince != nil {
		state = "REJECTING WRITES since " + formatLocalTime(*s.DownSince) + ": " + s.DownReason
	} else if s.Up && s.DownReason != "" && !s.ForwardsViaPeers {
		state = "up, but SLOW: " + strings.TrimSuffix(s.DownReason, ".")
	}
	if s.WaitingForCluster {
		state = "waiting for the cluster"
	} else if !s.Up {
		state = "DOWN"
		if s.ReadOnly {
			state = "READ-ONLY"
		}
		if s.DownSince != nil {
			state += " since " + formatLocalTime(*s.DownSince)
		}
		state += ": " + s.DownReason
	}
	if s.Up && s.Importing {
		state += ", copying the history of the embedded store"
	}
	if s.DeliveryPaused {
		state += ", RESTORED: messages are paused until you run `forebay message release`"
	}
	return state
}

// breakerStateLabels maps circuit breaker states to display labels. The healthy state is not shown
// as "closed", which could be misread as switched off.
var breakerStateLabels = map[string]string{
	"closed":    "healthy",
	"half-open": "breaker half-open",
	"open":      "breaker open",
}

// formatProviderState describes whether a provider, or the webhook channel, is sending.
func formatProviderState(c *dispatch.ChannelStats, s *monitor.Status) string {
	if c.StopReason != "" {
		return "STOPPED: " + c.StopReason
	}
	worst := cmp.Or(c.BreakerState, "closed") // a captured channel may have no breaker
	state, own := cmp.Or(breakerStateLabels[worst], "-"), ownBreaker(c.Name, s)
	switch {
	case own.State != breaker.StateClosed:
	case areMessagesRejected(c.Name, s):
		state = "FAILING"
	case worst == "closed":
	case c.Name == message.ChannelWebhook.String():
		state += " for some hosts"
	default:
		state += " for some accounts"
	}
	if own.Reason != "" {
		state += " (" + own.Reason + ")"
	}
	if !c.ThrottledUntil.IsZero() {
		state += ", throttled by the provider until " + formatLocalTime(c.ThrottledUntil)
	}
	return state
}

// formatCluster summarizes the cluster in one line. `forebay cluster status` shows the details.
func formatCluster(r roster.Status) string {
	if r.Incompatibility != "" {
		return "this node is INCOMPATIBLE with the cluster's format version"
	}
	if r.Leader == 0 {
		return fmt.Sprintf("NO LEADER; this node is %s", r.Role)
	}
	if len(r.Members) <= 1 {
		return "single node"
	}
	text := fmt.Sprintf("%d nodes, leader is node %d", len(r.Members), r.Leader)
	for _, m := range r.Members {
		if m.Incompatibility != "" {
			text += fmt.Sprintf(", node %d is INCOMPATIBLE", m.Node)
		} else if !m.Reachable {
			text += fmt.Sprintf(", node %d is UNREACHABLE", m.Node)
		}
	}
	return text
}

func formatQuantiles(q monitor.Quantiles) string {
	if q.P99 == 0 { // a P99 of 0 means that nothing has been measured
		return "–"
	}
	digits := 1
	if q.P99 < 0.001 {
		digits = 2
	}
	return fmt.Sprintf("p50 %.*f p90 %.*f p99 %.*f ms", digits, 1000*q.P50, digits, 1000*q.P90, digits, 1000*q.P99)
}
