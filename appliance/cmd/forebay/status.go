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
	"forebay/appliance/monitor"
	"forebay/httpapi/admin"
	"forebay/raftstate/breaker"
	"forebay/raftstate/roster"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
	"forebay/wal"
	"forebay/wal/message"
)

func statusCommand(a *app) *cobra.Command {
	var again bool
	cmd := command("status", a.withClient(func(ctx context.Context, c *admin.Client, _ []string) error {
		if again {
			return watchStatus(ctx, a, c)
		}
		s, err := statusOf(ctx, c)
		if err != nil {
			return err
		}
		return a.print(s, func(w io.Writer, _ any) { statusTable(w, s) })
	}))
	cmd.Flags().BoolVarP(&again, "watch", "w", false, "")
	return cmd
}

func statusOf(ctx context.Context, c *admin.Client) (monitor.Status, error) {
	return admin.QuickCall[monitor.Status](ctx, c, requestOf("status"))
}

// watchStatus prints the status every second until it is interrupted. It goes on while the
// appliance restarts.
func watchStatus(ctx context.Context, a *app, c *admin.Client) error {
	if _, err := statusOf(ctx, c); err != nil {
		return err
	}
	for {
		s, err := statusOf(ctx, c)
		if ctx.Err() != nil {
			return nil
		}
		if a.output == "json" {
			if err == nil {
				err = a.printJSON(s)
			}
			if err != nil {
				return err
			}
		} else if err := screen(a.stdout, s, err); err != nil {
			return err
		}
		_ = retry.Wait(ctx, time.Second)
	}
}

func screen(out io.Writer, s monitor.Status, unreachable error) error {
	var picture bytes.Buffer
	t := tabwriter.NewWriter(&picture, 0, 0, 2, ' ', 0)
	if unreachable != nil {
		row(t, "unreachable", unreachable)
	} else {
		statusTable(t, s)
	}
	_ = t.Flush() // a buffer takes everything
	text := picture.String()
	if size := terminalOf(out); size != nil {
		text = "\x1b[H\x1b[J" + fit(text, size)
	}
	if _, err := io.WriteString(out, text); err != nil {
		return fmt.Errorf("write output: %w", err)
	}
	return nil
}

// fit lays out a table of two columns for a terminal. Lines for which there is no room are left
// out. There is no line feed at the end, as that would scroll.
func fit(text string, size *unix.Winsize) string {
	if size.Col == 0 || size.Row == 0 {
		return text
	}
	lines := strings.Split(strings.TrimSuffix(text, "\n"), "\n")
	label := strings.LastIndex(lines[0], "  ") + 2 // in the first line, one word stands beside the label
	var rows []string
	for _, line := range lines {
		rows = append(rows, wrap(line, int(size.Col), label)...)
	}
	return strings.Join(rows[:min(len(rows), int(size.Row))], "\n")
}

func wrap(line string, columns, indent int) (parts []string) {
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

func seconds(s float64) string {
	d, unit := time.Duration(s*float64(time.Second)), time.Millisecond
	if d >= time.Second {
		unit = time.Second
	}
	return config.FormatDuration(d.Round(unit))
}

// statusTable prints first what has to be done, and then the parts in the order in which a message
// passes through them.
func statusTable(w io.Writer, s monitor.Status) {
	say := func(name, format string, args ...any) { row(w, name, fmt.Sprintf(format, args...)) }
	health := cmp.Or(s.Health, "-")
	if s.Reason != "" && (len(s.Alerts) == 0 || s.Alerts[0].Summary != s.Reason) { // otherwise the next line says it
		health += ": " + s.Reason
	}
	row(w, "health", health)
	for _, a := range s.Alerts {
		say(a.Severity, "%s, since %s: %s", strings.TrimSpace(a.Name+" "+a.Subject), local(a.Since), a.Summary)
		row(w, "", "→ "+a.WhatToDo)
	}
	say("node", "%d, version %s, up %s", s.Node, s.Version, seconds(s.UptimeSeconds))
	if p := s.Pressure; p != nil && len(p.Signals) > 0 {
		say("pressure", "%s, highest: %s at %.0f %% of its limit", p.Level, p.Signals[0].Name, 100*p.Signals[0].Value)
	}
	in := &s.Intake
	say("intake", "%.0f/s, %d accepted since the start; answers take %s", in.Rate, in.AcceptedTotal, quantiles(in.Latency))
	var refused, lanes []string
	for _, code := range slices.Sorted(maps.Keys(in.Rejected)) {
		refused = append(refused, fmt.Sprintf("%s %d", code, in.Rejected[code]))
	}
	if len(refused) > 0 {
		row(w, "refused", strings.Join(refused, ", "))
	}
	for p := range message.Priority(message.NumPriorities) {
		lanes = append(lanes, fmt.Sprintf("%s %d", p, s.WAL.Backlog[p.String()]))
	}
	replicaWarning := ""
	if s.WAL.Unreplicated {
		replicaWarning = "; NO SECOND COPY"
	}
	say("log", "%s; oldest %s; %s on disk; append in %s%s", strings.Join(lanes, ", "), seconds(s.WAL.OldestAgeSeconds),
		humanize.IBytes(s.WAL.DiskBytes), quantiles(s.WAL.AppendLatency), replicaWarning)
	if u := s.WAL.DiskUsage; u != (wal.DiskUsage{}) {
		size := func(bytes int64) string { return humanize.IBytes(uint64(bytes)) }
		say("", "on disk: %s wait for the store, %s kept after it, %s copies of other nodes, "+
			"%s deleted and not freed yet",
			size(u.Pending), size(u.Retained), size(u.Replicas), size(u.Reclaimable))
	}
	row(w, "audit", audited(&s.WAL))
	say("store", "%s, %s; %.0f rows/s; the last batch had %.0f, batches take %s",
		s.Store.Kind, storeState(&s.Store), s.Store.Rate, s.Store.BatchSize, quantiles(s.Store.Latency))
	for _, c := range s.Channels {
		say(c.Name, "%.0f/s, %s; %d queued, %d in flight, %d due later; %d sent, %d failed",
			c.Rate, channelState(&c, s.Breakers), c.Queued, c.InFlight, c.Deferred, c.Sent, c.Failed)
		for _, r := range c.Rejections {
			say("", "%s %s: %d of the last %d first attempts rejected, since %s: %s",
				r.Scope, r.Name, r.Rejected, r.Attempts, local(r.Since), r.Response)
		}
	}
	row(w, "cluster", formatCluster(s.Raft))
	drift := ""
	if len(s.Config.Drift) > 0 {
		drift = "; this node's files differ in " + strings.Join(s.Config.Drift, ", ")
	}
	say("config", "version %d, loaded %s%s", s.Config.Version, local(s.Config.LoadedAt), drift)
}

func audited(l *monitor.WALStatus) string {
	if l.VerifiedAt.IsZero() {
		return "none has found every message since the start"
	}
	return "the last that found every message was at " + local(l.VerifiedAt)
}

func storeState(s *monitor.StoreStatus) string {
	state := "up"
	if s.Up && s.DownSince != nil {
		state = "TAKES NO MESSAGES since " + local(*s.DownSince) + ": " + s.Detail
	}
	if !s.Up {
		state = "DOWN: " + s.Detail
		if s.DownSince != nil {
			state = "DOWN since " + local(*s.DownSince) + ": " + s.Detail
		}
	}
	if s.DeliveryPaused {
		state += ", RESTORED: its messages are held until `forebay message release`"
	}
	return state
}

// breakerWords are the states of breakers as people understand them at once: "closed" sounds like
// switched off.
var breakerWords = map[string]string{"closed": "working", "half-open": "being tried", "open": "paused"}

// channelState says whether a channel sends. The channel's own breaker may be closed while those of
// some webhook hosts are open.
func channelState(c *dispatch.ChannelStats, breakers []breaker.Status) string {
	if c.StopReason != "" {
		return "STOPPED: " + c.StopReason
	}
	state := cmp.Or(breakerWords[c.Breaker], "-")
	for _, b := range breakers {
		if b.Name == c.Name && b.State == "closed" && c.Breaker != "closed" {
			state += " for some hosts"
		}
		if b.Name == c.Name && b.Reason != "" {
			state += " (" + b.Reason + ")"
		}
	}
	if !c.ThrottledUntil.IsZero() {
		state += ", throttled by the service until " + local(c.ThrottledUntil)
	}
	return state
}

// cluster describes the nodes in one line; `forebay cluster status` says more.
func formatCluster(r roster.Status) string {
	if r.Leader == 0 {
		return fmt.Sprintf("NO LEADER; this node is %s", r.Role)
	}
	if len(r.Members) <= 1 {
		return "one node"
	}
	text := fmt.Sprintf("%d nodes, node %d leads", len(r.Members), r.Leader)
	for _, m := range r.Members {
		if !m.Reachable {
			text += fmt.Sprintf(", node %d is AWAY", m.Node)
		}
	}
	return text
}

func quantiles(q monitor.Quantiles) string {
	if q.P99 == 0 { // nothing has been measured
		return "–"
	}
	digits := 1
	if q.P99 < 0.001 {
		digits = 2
	}
	return fmt.Sprintf("p50 %.*f p90 %.*f p99 %.*f ms", digits, 1000*q.P50, digits, 1000*q.P90, digits, 1000*q.P99)
}
