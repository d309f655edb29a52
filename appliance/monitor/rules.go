package monitor

import (
	"cmp"
	_ "embed"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"forebay/appliance/config"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch"
)

// alertTexts has each alert: its name and severity, what is wrong, and what to do about it. Behind
// a slash stands the case, if an alert has different texts. Words in braces are filled in by
// report.
//
//go:embed alerts.txt
var alertTexts string

// alertTemplates has the sections of alerts.txt by their names. Names are the names of all alerts. They must
// not change, because receivers route by them.
var alertTemplates, AlertNames = func() (all map[string]Alert, names []string) {
	all = map[string]Alert{}
	for section := range strings.SplitSeq(strings.TrimSpace(alertTexts), "\n\n") {
		lines := strings.Split(section, "\n")
		id, severity, _ := strings.Cut(strings.TrimPrefix(lines[0], "== "), ": ")
		name, _, isVariant := strings.Cut(id, "/")
		if !isVariant {
			names = append(names, name)
		}
		all[id] = Alert{Name: name, Severity: severity, Summary: lines[1], WhatToDo: lines[2]}
	}
	return all, names
}()

// evaluator is one status in which the rules find problems.
type evaluator struct {
	*Status
	thresholds config.Alerts
	now        time.Time
	alerts     []Alert
}

func (e *evaluator) evaluate() []Alert {
	for _, check := range []func(){
		e.checkIntake, e.checkResources, e.checkDatabase, e.checkConfig, e.checkBreakers, e.checkChannels, e.checkRejections, e.checkWebhooks, e.checkCluster, e.checkClocks} {
		check()
	}
	return e.alerts
}

// variantID returns the name of an alert's texts, which are others in some case.
func variantID(name string, useVariant bool, variant string) string {
	if useVariant {
		return name + "/" + variant
	}
	return name
}

// raise adds an alert. values are the names in its texts, each followed by what takes its place.
// One of them may be the subject.
func (e *evaluator) raise(id string, values ...string) *Alert {
	a := alertTemplates[id]
	for i := 0; i < len(values); i += 2 {
		if values[i] == "subject" {
			a.Subject = values[i+1]
		}
		values[i] = "{" + values[i] + "}"
	}
	replacer := strings.NewReplacer(values...)
	a.Summary, a.WhatToDo = replacer.Replace(a.Summary), replacer.Replace(a.WhatToDo)
	e.alerts = append(e.alerts, a)
	return &e.alerts[len(e.alerts)-1]
}

func (e *evaluator) checkIntake() {
	percent := func(fraction float64) string { return fmt.Sprintf("%.1f %%", 100*fraction) }
	if p99, limit := e.Intake.Latency.P99, e.thresholds.P99Latency.Seconds(); p99 > limit {
		e.raise("acceptance_latency", "p99", formatSeconds(p99), "limit", formatSeconds(limit), "append", formatSeconds(e.WAL.AppendLatency.P99),
			"change", e.rollbackHint())
	}
	if rate, limit := e.Intake.ErrorRate, e.thresholds.ErrorRate; rate > limit {
		e.raise("error_rate", "rate", percent(rate), "limit", percent(limit), "change", e.rollbackHint())
	}
	if age, limit := e.WAL.OldestAgeSeconds, e.thresholds.BacklogAge.Seconds(); age > limit {
		e.raise(variantID("backlog_age", !e.Store.Up, "down"), "age", formatSeconds(age), "limit", formatSeconds(limit))
	}
	if e.WAL.MissingMessages > 0 {
		e.raise("messages_missing", "n", fmt.Sprint(e.WAL.MissingMessages))
	}
	if e.WAL.RecoverableMessages > 0 {
		e.raise("database_lost_messages", "n", fmt.Sprint(e.WAL.RecoverableMessages))
	}
	if e.WAL.Unreplicated {
		e.raise("wal_unreplicated")
	}
	for _, m := range e.StuckMessages {
		id := "messages_stuck"
		if m.Kind != sink.StuckUnsent {
			id += "/" + m.Kind
		}
		e.raise(id, "subject", m.Kind, "id", m.ID.String(), "since", m.Since.UTC().Format("15:04:05 UTC"),
			"cause", sentenceSuffix(m.Cause))
	}
}

const recentChangeWindow = time.Hour // after a change of the configuration, which may be why something has become worse

func (e *evaluator) rollbackHint() string {
	c := &e.Config
	for _, v := range c.History { // the newest first
		switch {
		case e.now.Sub(c.LoadedAt) > recentChangeWindow, v.Version == c.Version && v.Source == "rollback":
			return ""
		case v.Version < c.Version && v.Outcome == "applied":
			const text = " Version %d of the configuration is in force since %s. If it is worse since then: " +
				"`forebay config rollback %d`."
			return fmt.Sprintf(text, c.Version, c.LoadedAt.UTC().Format("15:04 UTC"), v.Version)
		}
	}
	return ""
}

// alertNameBySignal are the alerts for what runs out: see the package comment of pressure.
var alertNameBySignal = map[string]string{"memory": "memory", "wal": "disk", "disk": "disk", "store": "database_slow", "backlog": "backlog",
	"connections": "connections"}

// checkResources names what runs out, and what is refused because of that. For some of it, the alert
// comes before anything is refused.
func (e *evaluator) checkResources() {
	if e.Pressure == nil {
		return
	}
	seen := map[string]bool{}
	for _, s := range e.Pressure.Signals { // the worst first
		name, known := alertNameBySignal[s.Name]
		alertsEarly := name == "backlog" || name == "disk" || name == "database_slow"
		explained := name == "backlog" && (len(seen) > 0 || !e.Store.Up) // by another alert
		severity, consequence := SeverityCritical, "Nothing is refused yet."
		switch {
		case !known, seen[name], explained, s.Level == "normal", s.Level == "elevated" && !alertsEarly:
			continue
		case name == "disk" && e.WAL.Full:
			consequence = "Submissions are refused with storage_full until there is room. Accepted messages are safe."
		case s.Level == "critical":
			consequence = "Only submissions with priority critical are accepted."
		case s.Level == "high":
			severity, consequence = SeverityWarning, "Submissions with priority low and requests for message lists are refused."
		default:
			severity = SeverityWarning
		}
		seen[name] = true
		disk := map[string]string{"wal": "The log's room on disk", "disk": "The disk"}[s.Name]
		percent := fmt.Sprintf("%.0f %%", 100*s.Value)
		e.raise(name, "disk", disk, "share", percent, "detail", sentenceSuffix(s.Detail), "then", consequence).Severity = severity
	}
}

// sentenceSuffix ends a sentence: with ": detail." or, without a detail, with a full stop.
func sentenceSuffix(detail string) string {
	detail = strings.TrimRight(strings.TrimSpace(detail), ".")
	switch {
	case detail == "":
		return "."
	case strings.HasSuffix(detail, "?"):
		return ": " + detail
	}
	return ": " + detail + "."
}

// formatSeconds formats a duration with at most three digits, as people say it.
func formatSeconds(s float64) string {
	for _, u := range []struct {
		below, unit float64
		format      string
	}{{1, .001, "%.0f ms"}, {10, 1, "%.1f s"}, {120, 1, "%.0f s"}, {7200, 60, "%.0f minutes"}, {172800, 3600, "%.0f hours"}} {
		if s < u.below {
			return fmt.Sprintf(u.format, s/u.unit)
		}
	}
	return fmt.Sprintf("%.0f days", s/86400)
}

func (e *evaluator) checkDatabase() {
	if e.Store.DeliveryPaused {
		e.raise("delivery_paused")
	}
	if e.Store.UnsafeSettings != "" {
		e.raise("database_unsafe", "settings", e.Store.UnsafeSettings)
	}
	id := variantID("database_down", e.Store.Up, "rejects_writes")
	if e.Store.Kind == "embedded" {
		id = "database_down/embedded"
	}
	switch {
	case e.Store.Partitioned:
		e.raise("database_unreachable", "detail", sentenceSuffix(e.Store.Detail))
	case !e.Store.Up || e.Store.DownSince != nil && !e.isForcedOpen("database"): // there is an alert about breakers that are held open
		e.raise(id,
			"detail", sentenceSuffix(e.Store.Detail), "room", describeTimeUntilFull(e.Status))
	}
}

func (e *evaluator) isForcedOpen(name string) bool {
	return slices.ContainsFunc(e.Breakers, func(b breaker.Status) bool { return b.Name == name && b.Forced == "open" })
}

// describeTimeUntilFull estimates how long the log has room at the present rate. It returns nothing if that cannot
// be said.
func describeTimeUntilFull(s *Status) string {
	var backlog uint64
	for _, n := range s.WAL.Backlog {
		backlog += n
	}
	if backlog < 1000 || s.Intake.Rate < 1 || s.WAL.DiskLimitBytes <= s.WAL.DiskBytes {
		return ""
	}
	freeBytes := float64(s.WAL.DiskLimitBytes - s.WAL.DiskBytes)
	if s.WAL.FreeBytes > s.WAL.MinFreeBytes {
		freeBytes = min(freeBytes, float64(s.WAL.FreeBytes-s.WAL.MinFreeBytes))
	}
	bytesPerMessage := float64(s.WAL.DiskBytes) / float64(backlog)
	return ", which has room for about " + formatSeconds(freeBytes/bytesPerMessage/s.Intake.Rate) + " at this rate"
}

const (
	certExpiryWarning  = 21 * 24 * time.Hour
	certExpiryCritical = 3 * 24 * time.Hour

	caExpiryWarning  = 90 * 24 * time.Hour // the certificates of all nodes end with it
	caExpiryCritical = 21 * 24 * time.Hour
)

func (e *evaluator) checkConfig() {
	if drift := e.Config.Drift; len(drift) > 0 {
		e.raise("config_drift", "keys", strings.Join(drift, ", "))
	}
	for _, p := range e.Config.DisabledComponents {
		section, _, _ := strings.Cut(p.Key, ".")
		blocksDelivery := slices.Contains([]string{"channels", "providers", "database"}, section)
		location := ""
		if p.Location != "" {
			location = " (" + p.Location + ")"
		}
		e.raise(variantID("component_unavailable", blocksDelivery, "delivery"), "subject", p.Key,
			"fault", p.Key+location+sentenceSuffix(p.Message))
	}
	if e.Config.LastError != "" {
		e.raise("config_reload_failed", "error", sentenceSuffix(e.Config.LastError))
	}
	e.checkCertificate("certificate_expiring", "", e.Raft.CertExpiresAt, certExpiryWarning, certExpiryCritical)
	e.checkCertificate("certificate_expiring/ca", "authority", e.Raft.CAExpiresAt, caExpiryWarning, caExpiryCritical)
}

func (e *evaluator) checkCertificate(id, subject string, expiresAt time.Time, warningWithin, criticalWithin time.Duration) {
	remaining := expiresAt.Sub(e.now)
	if expiresAt.IsZero() || remaining > warningWithin {
		return
	}
	a := e.raise(id, "subject", subject, "ends", expiresAt.UTC().Format("2 January 2006, 15:04 UTC"))
	if remaining <= criticalWithin {
		a.Severity = SeverityCritical
	}
}

func (e *evaluator) checkBreakers() {
	for _, b := range e.Breakers {
		isWebhookHost := strings.HasPrefix(b.Name, "webhook:") // a webhook host is its accounts' business
		switch {
		case b.Forced == "open" && isWebhookHost && e.isForcedOpen("webhook"): // there is one alert for all hosts
		case b.Forced != "":
			e.raise(variantID("breaker_forced", b.Forced == "open", "open"),
				"subject", b.Name, "position", string(b.Forced), "who", cmp.Or(b.ForcedBy, "an operator"))
		case isWebhookHost, b.State == "closed", b.Fatal: // likewise about a channel that has stopped
		case b.Name == "database" && (!e.Store.Up || e.Store.DownSince != nil): // there is an alert about the database
		default:
			fromNodes := ""
			if len(b.OpenOnNodes) > 0 {
				fromNodes = " from node " + strings.Trim(strings.ReplaceAll(fmt.Sprint(b.OpenOnNodes), " ", ", "), "[]")
			}
			displayNames := map[string]string{"email": "The mail relay", "whatsapp": "WhatsApp", "database": "The database"}
			e.raise("breaker_open",
				"subject", b.Name, "service", cmp.Or(displayNames[b.Name], b.Name), "from", fromNodes, "reason", sentenceSuffix(b.Reason))
		}
	}
}

func (e *evaluator) checkChannels() {
	for _, c := range e.Channels {
		if c.MailboxError != "" {
			e.raise("mailbox_unreadable", "subject", c.Name, "reason", sentenceSuffix(c.MailboxError))
		}
		if c.StopReason != "" {
			e.raise("channel_stopped", "subject", c.Name, "reason", sentenceSuffix(c.StopReason))
		}
	}
	if len(e.Config.DisabledComponents) > 0 {
		return // component_unavailable says why a channel is off
	}
	for _, name := range slices.Sorted(maps.Keys(e.DisabledChannelBacklog)) {
		e.raise("channel_disabled", "subject", name, "waiting", fmt.Sprint(e.DisabledChannelBacklog[name]))
	}
}

// How long rejections must last before they raise an alert. Temporary ones get longer, because many
// relays defer the first mails to a domain (greylisting).
const (
	rejectionAlertDelay          = 30 * time.Second
	temporaryRejectionAlertDelay = 10 * time.Minute
)

// checkRejections reports providers that reject most first attempts of an account, or all messages to a
// domain. A provider that rejects everything gets one alert, which names the accounts.
func (e *evaluator) checkRejections() {
	for _, c := range e.Channels {
		for _, r := range c.Rejections { // the provider's own entry is the first
			delay := rejectionAlertDelay
			if r.Temporary {
				delay = temporaryRejectionAlertDelay
			}
			if e.now.Sub(r.Since) < delay {
				continue
			}
			id, subject := "messages_rejected", c.Name
			if r.Scope != "provider" {
				id, subject = id+"/"+r.Scope, subject+"/"+r.Name
			}
			e.raise(id, "subject", subject, "provider", c.Name,
				"name", r.Name, "accounts", rejectedAccounts(c.Rejections),
				"rejected", fmt.Sprint(r.Rejected), "attempts", fmt.Sprint(r.Attempts),
				"response", sentenceSuffix(r.Response))
			if r.Scope == "provider" {
				break
			}
		}
	}
}

// rejectedAccounts returns a sentence that names up to five of the accounts, or "" if there is none.
func rejectedAccounts(all []dispatch.RejectionSummary) string {
	var names []string
	for _, r := range all {
		if r.Scope == "account" {
			names = append(names, r.Name)
		}
	}
	if len(names) == 0 {
		return ""
	}
	if len(names) > 5 {
		names = append(names[:5], "and others")
	}
	return " Accounts affected: " + strings.Join(names, ", ") + "."
}

const minWebhookSampleSize = 10 // if fewer webhook addresses were called, their failures say nothing about this machine

// checkWebhooks reports if most addresses fail. There always are some that do; that is their accounts'
// business.
func (e *evaluator) checkWebhooks() {
	if w := e.Webhooks; w.Attempted >= minWebhookSampleSize && 2*w.Responded < w.Attempted {
		e.raise("webhooks_failing", "answered", fmt.Sprint(w.Responded), "called", fmt.Sprint(w.Attempted))
	}
}

func (e *evaluator) checkCluster() {
	waitReason := ""
	if e.Raft.WaitingFor != "" {
		waitReason = "It waits: " + e.Raft.WaitingFor + ". "
	}
	switch {
	case e.Raft.NotMember:
		e.raise("raft_no_leader/not_member", "node", fmt.Sprint(e.Node))
	case e.Raft.Leader != 0 && waitReason == "":
	case len(e.Raft.Members) <= 1:
		e.raise("raft_no_leader/single_node", "waits", waitReason)
	default:
		e.raise("raft_no_leader", "waits", waitReason)
	}
	for _, m := range e.Raft.Members {
		if !m.Reachable && m.Node != e.Node {
			node := fmt.Sprint(m.Node)
			e.raise("raft_member_unreachable", "subject", "node "+node, "node", node, "address", m.Address,
				"left", strings.TrimRight(" "+m.DescribePendingMessages(), " "), "steps", strings.Join(m.RecoverySteps(e.Raft.Leader != 0), " "))
		}
	}
}

const maxClockSkewSeconds = 1.0 // seconds between the clocks of two machines

func (e *evaluator) checkClocks() {
	checkSkew := func(subject, peer string, ahead float64) {
		if ahead >= maxClockSkewSeconds {
			e.raise("clock_skew", "subject", subject, "whose", peer, "difference", formatSeconds(ahead)+" ahead of")
		} else if ahead <= -maxClockSkewSeconds {
			e.raise("clock_skew", "subject", subject, "whose", peer, "difference", formatSeconds(-ahead)+" behind")
		}
	}
	if e.Store.Up {
		checkSkew("database", "the database", e.Store.ClockAheadSeconds)
	}
	for _, m := range e.Raft.Members {
		if m.Reachable {
			name := fmt.Sprintf("node %d", m.Node)
			checkSkew(name, name, m.ClockAheadSeconds)
		}
	}
}
