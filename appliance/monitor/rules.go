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

// kinds has the sections of alerts.txt by their names. Names are the names of all alerts. They must
// not change, because receivers route by them.
var kinds, Names = func() (all map[string]Alert, names []string) {
	all = map[string]Alert{}
	for section := range strings.SplitSeq(strings.TrimSpace(alertTexts), "\n\n") {
		lines := strings.Split(section, "\n")
		id, severity, _ := strings.Cut(strings.TrimPrefix(lines[0], "== "), ": ")
		name, _, other := strings.Cut(id, "/")
		if !other {
			names = append(names, name)
		}
		all[id] = Alert{Name: name, Severity: severity, Summary: lines[1], WhatToDo: lines[2]}
	}
	return all, names
}()

// look is one status in which the rules find problems.
type look struct {
	*Status
	limits config.Alerts
	now    time.Time
	found  []Alert
}

func (l *look) problems() []Alert {
	for _, rules := range []func(){
		l.intake, l.resources, l.database, l.configuration, l.breakers, l.channels, l.rejections, l.webhooks, l.cluster, l.clocks} {
		rules()
	}
	return l.found
}

// variant returns the name of an alert's texts, which are others in some case.
func variant(name string, is bool, other string) string {
	if is {
		return name + "/" + other
	}
	return name
}

// report adds an alert. values are the names in its texts, each followed by what takes its place.
// One of them may be the subject.
func (l *look) report(id string, values ...string) *Alert {
	a := kinds[id]
	for i := 0; i < len(values); i += 2 {
		if values[i] == "subject" {
			a.Subject = values[i+1]
		}
		values[i] = "{" + values[i] + "}"
	}
	fill := strings.NewReplacer(values...)
	a.Summary, a.WhatToDo = fill.Replace(a.Summary), fill.Replace(a.WhatToDo)
	l.found = append(l.found, a)
	return &l.found[len(l.found)-1]
}

func (l *look) intake() {
	percent := func(part float64) string { return fmt.Sprintf("%.1f %%", 100*part) }
	if p99, limit := l.Intake.Latency.P99, l.limits.P99Latency.Seconds(); p99 > limit {
		l.report("acceptance_latency", "p99", seconds(p99), "limit", seconds(limit), "append", seconds(l.Log.AppendLatency.P99),
			"change", l.sinceChange())
	}
	if rate, limit := l.Intake.ErrorRate, l.limits.ErrorRate; rate > limit {
		l.report("error_rate", "rate", percent(rate), "limit", percent(limit), "change", l.sinceChange())
	}
	if age, limit := l.Log.OldestAgeSeconds, l.limits.BacklogAge.Seconds(); age > limit {
		l.report(variant("backlog_age", !l.Store.Up, "down"), "age", seconds(age), "limit", seconds(limit))
	}
	if l.Log.MissingMessages > 0 {
		l.report("messages_missing", "n", fmt.Sprint(l.Log.MissingMessages))
	}
	if l.Log.MissingInLog > 0 {
		l.report("database_lost_messages", "n", fmt.Sprint(l.Log.MissingInLog))
	}
	if l.Log.Alone {
		l.report("wal_unreplicated")
	}
	for _, m := range l.Stuck {
		id := "messages_stuck"
		if m.Kind != sink.StuckUnsent {
			id += "/" + m.Kind
		}
		l.report(id, "subject", m.Kind, "id", m.ID.String(), "since", m.Since.UTC().Format("15:04:05 UTC"),
			"cause", sentence(m.Cause))
	}
}

const changedLately = time.Hour // after a change of the configuration, which may be why something has become worse

func (l *look) sinceChange() string {
	c := &l.Config
	for _, v := range c.History { // the newest first
		switch {
		case l.now.Sub(c.LoadedAt) > changedLately, v.Version == c.Version && v.Source == "rollback":
			return ""
		case v.Version < c.Version && v.Outcome == "applied":
			const text = " Version %d of the configuration is in force since %s. If it is worse since then: " +
				"`forebay config rollback %d`."
			return fmt.Sprintf(text, c.Version, c.LoadedAt.UTC().Format("15:04 UTC"), v.Version)
		}
	}
	return ""
}

// signals are the alerts for what runs out: see the package comment of pressure.
var signals = map[string]string{"memory": "memory", "wal": "disk", "disk": "disk", "store": "database_slow", "backlog": "backlog",
	"connections": "connections"}

// resources names what runs out, and what is refused because of that. For some of it, the alert
// comes before anything is refused.
func (l *look) resources() {
	if l.Pressure == nil {
		return
	}
	seen := map[string]bool{}
	for _, s := range l.Pressure.Signals { // the worst first
		name, known := signals[s.Name]
		early := name == "backlog" || name == "disk" || name == "database_slow"
		explained := name == "backlog" && (len(seen) > 0 || !l.Store.Up) // by another alert
		severity, then := SeverityCritical, "Nothing is refused yet."
		switch {
		case !known, seen[name], explained, s.Level == "normal", s.Level == "elevated" && !early:
			continue
		case name == "disk" && l.Log.Full:
			then = "Submissions are refused with storage_full until there is room. Accepted messages are safe."
		case s.Level == "critical":
			then = "Only submissions with priority critical are accepted."
		case s.Level == "high":
			severity, then = SeverityWarning, "Submissions with priority low and requests for message lists are refused."
		default:
			severity = SeverityWarning
		}
		seen[name] = true
		disk := map[string]string{"wal": "The log's room on disk", "disk": "The disk"}[s.Name]
		share := fmt.Sprintf("%.0f %%", 100*s.Value)
		l.report(name, "disk", disk, "share", share, "detail", sentence(s.Detail), "then", then).Severity = severity
	}
}

// sentence ends a sentence: with ": detail." or, without a detail, with a full stop.
func sentence(detail string) string {
	detail = strings.TrimRight(strings.TrimSpace(detail), ".")
	switch {
	case detail == "":
		return "."
	case strings.HasSuffix(detail, "?"):
		return ": " + detail
	}
	return ": " + detail + "."
}

// seconds formats a duration with at most three digits, as people say it.
func seconds(s float64) string {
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

func (l *look) database() {
	if l.Store.Held {
		l.report("delivery_paused")
	}
	if l.Store.Unsafe != "" {
		l.report("database_unsafe", "settings", l.Store.Unsafe)
	}
	id := variant("database_down", l.Store.Up, "rejects_writes")
	if l.Store.Kind == "embedded" {
		id = "database_down/embedded"
	}
	switch {
	case l.Store.CutOff:
		l.report("database_unreachable", "detail", sentence(l.Store.Detail))
	case !l.Store.Up || l.Store.DownSince != nil && !l.heldOpen("database"): // there is an alert about breakers that are held open
		l.report(id,
			"detail", sentence(l.Store.Detail), "room", roomOf(l.Status))
	}
}

func (l *look) heldOpen(name string) bool {
	return slices.ContainsFunc(l.Breakers, func(b breaker.Status) bool { return b.Name == name && b.Forced == "open" })
}

// roomOf estimates how long the log has room at the present rate. It returns nothing if that cannot
// be said.
func roomOf(s *Status) string {
	var waiting uint64
	for _, n := range s.Log.Backlog {
		waiting += n
	}
	if waiting < 1000 || s.Intake.Rate < 1 || s.Log.DiskLimitBytes <= s.Log.DiskBytes {
		return ""
	}
	room := float64(s.Log.DiskLimitBytes - s.Log.DiskBytes)
	if s.Log.FreeBytes > s.Log.MinFreeBytes {
		room = min(room, float64(s.Log.FreeBytes-s.Log.MinFreeBytes))
	}
	bytesEach := float64(s.Log.DiskBytes) / float64(waiting)
	return ", which has room for about " + seconds(room/bytesEach/s.Intake.Rate) + " at this rate"
}

const (
	certificateWarns = 21 * 24 * time.Hour
	certificateUrges = 3 * 24 * time.Hour

	authorityWarns = 90 * 24 * time.Hour // the certificates of all nodes end with it
	authorityUrges = 21 * 24 * time.Hour
)

func (l *look) configuration() {
	if drift := l.Config.Drift; len(drift) > 0 {
		l.report("config_drift", "keys", strings.Join(drift, ", "))
	}
	for _, p := range l.Config.DisabledComponents {
		section, _, _ := strings.Cut(p.Key, ".")
		waits := slices.Contains([]string{"channels", "providers", "database"}, section)
		where := ""
		if p.Location != "" {
			where = " (" + p.Location + ")"
		}
		l.report(variant("component_unavailable", waits, "delivery"), "subject", p.Key,
			"fault", p.Key+where+sentence(p.Message))
	}
	if l.Config.LastError != "" {
		l.report("config_reload_failed", "error", sentence(l.Config.LastError))
	}
	l.certificate("certificate_expiring", "", l.Raft.CertExpiresAt, certificateWarns, certificateUrges)
	l.certificate("certificate_expiring/ca", "authority", l.Raft.CAExpiresAt, authorityWarns, authorityUrges)
}

func (l *look) certificate(id, subject string, ends time.Time, warns, urges time.Duration) {
	left := ends.Sub(l.now)
	if ends.IsZero() || left > warns {
		return
	}
	a := l.report(id, "subject", subject, "ends", ends.UTC().Format("2 January 2006, 15:04 UTC"))
	if left <= urges {
		a.Severity = SeverityCritical
	}
}

func (l *look) breakers() {
	for _, b := range l.Breakers {
		host := strings.HasPrefix(b.Name, "webhook:") // a webhook host is its accounts' business
		switch {
		case b.Forced == "open" && host && l.heldOpen("webhook"): // there is one alert for all hosts
		case b.Forced != "":
			l.report(variant("breaker_forced", b.Forced == "open", "open"),
				"subject", b.Name, "position", string(b.Forced), "who", cmp.Or(b.ForcedBy, "an operator"))
		case host, b.State == "closed", b.Fatal: // likewise about a channel that has stopped
		case b.Name == "database" && (!l.Store.Up || l.Store.DownSince != nil): // there is an alert about the database
		default:
			from := ""
			if len(b.OpenOnNodes) > 0 {
				from = " from node " + strings.Trim(strings.ReplaceAll(fmt.Sprint(b.OpenOnNodes), " ", ", "), "[]")
			}
			services := map[string]string{"email": "The mail relay", "whatsapp": "WhatsApp", "database": "The database"}
			l.report("breaker_open",
				"subject", b.Name, "service", cmp.Or(services[b.Name], b.Name), "from", from, "reason", sentence(b.Reason))
		}
	}
}

func (l *look) channels() {
	for _, c := range l.Channels {
		if c.MailboxError != "" {
			l.report("mailbox_unreadable", "subject", c.Name, "reason", sentence(c.MailboxError))
		}
		if c.StopReason != "" {
			l.report("channel_stopped", "subject", c.Name, "reason", sentence(c.StopReason))
		}
	}
	if len(l.Config.DisabledComponents) > 0 {
		return // component_unavailable says why a channel is off
	}
	for _, name := range slices.Sorted(maps.Keys(l.ChannelsOff)) {
		l.report("channel_disabled", "subject", name, "waiting", fmt.Sprint(l.ChannelsOff[name]))
	}
}

// How long rejections must last before they raise an alert. Temporary ones get longer, because many
// relays defer the first mails to a domain (greylisting).
const (
	rejectionAlertDelay          = 30 * time.Second
	temporaryRejectionAlertDelay = 10 * time.Minute
)

// rejections reports providers that reject most first attempts of an account, or all messages to a
// domain. A provider that rejects everything gets one alert, which names the accounts.
func (l *look) rejections() {
	for _, c := range l.Channels {
		for _, r := range c.Rejections { // the provider's own entry is the first
			delay := rejectionAlertDelay
			if r.Temporary {
				delay = temporaryRejectionAlertDelay
			}
			if l.now.Sub(r.Since) < delay {
				continue
			}
			id, subject := "messages_rejected", c.Name
			if r.Scope != "provider" {
				id, subject = id+"/"+r.Scope, subject+"/"+r.Name
			}
			l.report(id, "subject", subject, "provider", c.Name,
				"name", r.Name, "accounts", rejectedAccounts(c.Rejections),
				"rejected", fmt.Sprint(r.Rejected), "attempts", fmt.Sprint(r.Attempts),
				"response", sentence(r.Response))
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

const enoughCalled = 10 // if fewer webhook addresses were called, their failures say nothing about this machine

// webhooks reports if most addresses fail. There always are some that do; that is their accounts'
// business.
func (l *look) webhooks() {
	if w := l.Webhooks; w.Called >= enoughCalled && 2*w.Answered < w.Called {
		l.report("webhooks_failing", "answered", fmt.Sprint(w.Answered), "called", fmt.Sprint(w.Called))
	}
}

func (l *look) cluster() {
	waits := ""
	if l.Raft.WaitingFor != "" {
		waits = "It waits: " + l.Raft.WaitingFor + ". "
	}
	switch {
	case l.Raft.NotMember:
		l.report("raft_no_leader/not_member", "node", fmt.Sprint(l.Node))
	case l.Raft.Leader != 0 && waits == "":
	case len(l.Raft.Members) <= 1:
		l.report("raft_no_leader/single_node", "waits", waits)
	default:
		l.report("raft_no_leader", "waits", waits)
	}
	for _, m := range l.Raft.Members {
		if !m.Reachable && m.Node != l.Node {
			node := fmt.Sprint(m.Node)
			l.report("raft_member_unreachable", "subject", "node "+node, "node", node, "address", m.Address,
				"left", strings.TrimRight(" "+m.DescribePendingMessages(), " "), "steps", strings.Join(m.RecoverySteps(l.Raft.Leader != 0), " "))
		}
	}
}

const clockWarns = 1.0 // seconds between the clocks of two machines

func (l *look) clocks() {
	compare := func(subject, whose string, ahead float64) {
		if ahead >= clockWarns {
			l.report("clock_skew", "subject", subject, "whose", whose, "difference", seconds(ahead)+" ahead of")
		} else if ahead <= -clockWarns {
			l.report("clock_skew", "subject", subject, "whose", whose, "difference", seconds(-ahead)+" behind")
		}
	}
	if l.Store.Up {
		compare("database", "the database", l.Store.ClockAheadSeconds)
	}
	for _, m := range l.Raft.Members {
		if m.Reachable {
			name := fmt.Sprintf("node %d", m.Node)
			compare(name, name, m.ClockAheadSeconds)
		}
	}
}
