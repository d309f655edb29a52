package appliance_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// mutant is an edit of one source file that takes out what keeps a criterion: old occurs once in the file, and new takes
// its place. what says how the appliance is then.
type mutant struct{ criterion, what, file, old, new string }

// mutants has at least one edit for each criterion of packaging/doc/criteria.md. The shorter the old text, the more
// changes of the code it outlives.
var mutants = []mutant{
	{"1.1", "an appliance serves 200 connections", "httpapi/wire/wire.go",
		`default:"20000" range:"1 1000000"`,
		`default:"200" range:"1 1000000"`},
	{"1.2", "what is read back from the disk is read again", "wal/prefetch.go",
		"l.loaded, l.since = e.block.last, e.Accepted.Node",
		"l.since = e.Accepted.Node"},
	{"1.3", "a commit has one message", "wal/writer.go",
		"b.count+count > w.maxCount",
		"b.count+count > 1"},
	{"1.3", "each commit takes 600 ms", "wal/writer.go",
		"return w.log.db.Sync()",
		"<-time.After(600 * time.Millisecond)\n\treturn w.log.db.Sync()"},
	{"1.3", "each message is a group by itself", "wal/inbox.go",
		"len(r.ops) >= groupMessages",
		"len(r.ops) >= 1"},
	{"1.4", "memory never refuses what is not critical", "appliance/pressure/pressure.go",
		"Memory: Critical, Age",
		"Memory: Elevated, Age"},
	{"1.4", "large bodies come into memory whether there is room or not", "httpapi/body/budget.go",
		"if atOnce && b.shares.TryAcquire(holder, whole+ahead) {",
		"if atOnce {"},
	{"1.5", "a node knows its own messages only", "appliance/tracking/tracking.go",
		"if node == t.cfg.Node {\n\t\treturn r, err",
		"if node != 0 {\n\t\treturn r, err"},
	{"2.1", "the capacity is the same on every machine", "appliance/config/memory.go",
		"min(max(available/memoryPerSlot, minDerivedCapacity), maxDerivedCapacity)",
		"maxDerivedCapacity"},
	{"2.2", "the backlog puts no pressure on clients", "appliance/pressure/pressure.go",
		"Backlog: Elevated, Log",
		"Backlog: Normal, Log"},
	{"2.2", "clients are not told of the pressure", "httpapi/pressure.go",
		"x.set(headerPressure, level.String())",
		""},
	{"2.3", "a full log takes more", "wal/operations.go",
		"case l.Full():",
		"case false:"},
	{"2.4", "the drain gets what there is, at once", "wal/prefetch.go",
		"if n >= max || n > 0 && linger <= 0 {",
		"if n > 0 {"},
	{"2.4", "a trickle of messages is a trickle of inserts", "sink/drain/worker.go",
		"d.batchSize(), d.linger())",
		"d.batchSize(), 0)"},
	{"2.4", "batches do not shrink", "sink/drain/worker.go",
		"case took > targetTime:",
		"case false:"},
	{"2.5", "a commit writes nothing", "wal/writer.go",
		"if err := w.log.cfg.commit(b.txn); err != nil {",
		"if err := b.err; err != nil {"},
	{"2.5", "a call that fails ends the drain at a stop", "sink/drain/worker.go",
		"sink.Wait(taking, delay) != nil && !d.lastTry(storing, delay)",
		"sink.Wait(taking, delay) != nil"},
	{"3.1", "the pool has the size that the driver gives it", "sink/postgres/config.go",
		"p.MaxConns, p.MinConns = int32(c.MaxPoolSize), int32(c.MinPoolSize)",
		""},
	{"3.2", "an operation waits for a connection for a millisecond", "sink/postgres/database.go",
		"conn, err := pool.Acquire(ctx)",
		"brief, cancel := context.WithTimeout(ctx, time.Millisecond)\n\t\tconn, err := pool.Acquire(brief)\n\t\tcancel()"},
	{"3.3", "delays do not grow", "sink/channel.go",
		"return b.Base << doublings",
		"return b.Base"},
	{"3.3", "a store that is down is asked all the time", "sink/drain/worker.go",
		"return retryDown.Delay(n, rand.Uint64())",
		"return retryDown.Base"},
	{"3.4", "a database that was down stays so", "sink/postgres/watch.go",
		"case w.against < 2:",
		"case w.against < 2, err == nil:"},
	{"3.5", "each message is inserted by itself", "sink/postgres/store.go",
		"if err := write(ctx, tx, ",
		"for _, e := range entries[1:] {\n\t\t\t\tif err := write(ctx, tx, []*entry{e}); err != nil {\n\t\t\t\t\treturn err\n\t\t\t\t}\n\t\t\t}\n\t\t\tentries := entries[:1]\n\t\t\tif err := write(ctx, tx, "},
	{"4.1", "all accounts have the same limit", "raftstate/limiter/state.go",
		"l, ok := plans.of(e.Account)",
		"l, ok := plans.of(e.Account)\n\t\tl.Rate, l.Burst = 50, 50"},
	{"4.2", "who is refused is told to come again at once", "raftstate/limiter/entry.go",
		"r.retryAt = now + wait",
		"r.retryAt = now"},
	{"4.2", "a refusal by a limit does not say when to come again", "httpapi/limits.go",
		", RetryAfter: max(v.Retry, time.Millisecond)}",
		"}"},
	{"4.3", "the configured plans do not reach the group", "raftstate/settings.go",
		"m.Accounts.ChangedBy = plans, c.By",
		"m.Accounts.ChangedBy = m.Accounts.Tiers, c.By\n\t_ = plans"},
	{"4.4", "the window begins anew each minute", "raftstate/limiter/usage.go",
		"a.Spent[n].End+held <= now",
		"a.Spent[n].End/window < now/window"},
	{"4.5", "each node counts for itself", "raftstate/limiter/state.go",
		"a, window := s.usage(e.Account, l), s.window(l)",
		"a, window := s.usage(e.Account+string(rune(node)), l), s.window(l)"},
	{"5.1", "all channels have one breaker", "sink/dispatch/channel.go",
		"service, _ := c.service(f.Destination)",
		`service := "channels"`},
	{"5.1", "the database has no breaker", "sink/drain/worker.go",
		"d.cfg.Gates.Enter(",
		"(*gate.Keeper)(nil).Enter("},
	{"5.2", "failures do not open a breaker", "raftstate/gate/gate.go",
		"if g.Phase == Open && g.Fails < r.Failures && v != Barred {",
		"if g.Phase == Open {"},
	{"5.3", "messages whose breaker was open are forgotten", "sink/dispatch/channel.go",
		"c.memory.sendAway(f, now.Add(min(wait, longestAway)))",
		"_ = wait\n\t\tc.memory.hold(f)"},
	{"5.4", "any number of calls probe at once", "raftstate/gate/gate.go",
		"g.Trying, g.Until = true, now.Add(limit)",
		"g.Trying = true"},
	{"5.5", "/readyz has no breakers", "appliance/delivery/admin.go",
		"checks[name] = admin.BreakerCheck{State: string(s.State)}",
		""},
	{"6.1", "the answer waits for the store", "httpapi/submit.go",
		"wait := preferredWait(x.r.Header); wait > 0",
		"wait := 30 * time.Second; wait > 0"},
	{"6.2", "answers have no ID", "httpapi/submit.go",
		"receipt.ID.AppendText(text)",
		"message.ID{}.AppendText(text)"},
	{"6.2", "IDs of the same millisecond do not rise", "wal/writer.go",
		"w.last.Counter()+1",
		"w.last.Counter()"},
	{"6.3", "nobody checks what was accepted", "sink/drain/worker.go",
		"if why := d.cfg.Check(r); why != nil {",
		"if why := d.cfg.Check(r); false {"},
	{"6.4", "a message that fails validation goes on", "sink/drain/worker.go",
		"r.Status, r.FailedAt, r.Error = message.Rejected, ",
		"r.Status, r.FailedAt, r.Error = r.Status, "},
	{"6.4", "nobody is told of a change", "sink/follow.go",
		"\tadd(r)\n",
		""},
	{"6.5", "a list ends with its first page", "httpapi/lookup.go",
		"if !page.Next.IsZero() {",
		"if false {"},
	{"7.1", "buffers are not used again", "httpapi/body/budget.go",
		"b.pool.Put(buf)",
		""},
	{"7.1", "a buffer goes back twice", "httpapi/body/budget.go",
		"b.pool.Put(buf)",
		"b.pool.Put(buf)\n\t\tb.pool.Put(buf)"},
	{"7.2", "a batch is read whole before its first line counts", "httpapi/batch.go",
		"lines, p := body.NewLines(b, ",
		"whole, _ := io.ReadAll(b)\n\tlines, p := body.NewLines(bytes.NewReader(whole), "},
	{"7.3", "the collector runs as Go has it", "appliance/pressure/pressure.go",
		"debug.SetGCPercent(gcPercent)",
		""},
	{"7.4", "no alert is about memory", "appliance/watch/rules.go",
		"case !known, ",
		`case s.Name == "memory", !known, `},
	{"7.5", "high pressure refuses nothing", "httpapi/pressure.go",
		"level == PressureHigh && priority != message.Low",
		"level == PressureHigh"},
	{"8.1", "accepted messages are not counted", "httpapi/metrics.go",
		"m.accepted.WithLabelValues(msg.Channel.String(), msg.Priority.String()).Inc()",
		""},
	{"8.1", "requests are not timed", "httpapi/exchange.go",
		"a.metrics.duration.WithLabelValues(x.route.label).Observe(took.Seconds())",
		""},
	{"8.1", "times are recorded ten times too short", "httpapi/exchange.go",
		"took := time.Since(x.start)",
		"took := time.Since(x.start) / 10"},
	{"8.2", "there is no /metrics", "httpapi/admin/handler.go",
		`r.Handler(http.MethodGet, "/metrics", h.metrics)`,
		""},
	{"8.3", "alerts do not say what to do", "appliance/watch/rules.go",
		"fill.Replace(a.Summary), fill.Replace(a.WhatToDo)",
		`fill.Replace(a.Summary), ""`},
	{"8.4", "no statement is slow", "sink/store.go",
		"if limit == 0 || took < limit {",
		"if true {"},
	{"8.5", "the page shows no status", "web/static/feed.js",
		"this.onStatus(status);",
		""},
	{"9.1", "messages are taken from the log while the database is down", "sink/drain/worker.go",
		"for d.storeDown() {",
		"for false {"},
	{"9.1", "the lowest priority goes first", "wal/prefetch.go",
		"n := min(b.lanes[i].waiting()-share[i], left)",
		"i = len(b.lanes) - 1 - i\n\t\tn := min(b.lanes[i].waiting()-share[i], left)"},
	{"9.2", "deliveries ask no breaker", "sink/dispatch/channel.go",
		"c.gates.Enter(service)",
		"(*gate.Keeper)(nil).Enter(service)"},
	{"9.3", "the lowest priority goes first", "wal/prefetch.go",
		"n := min(b.lanes[i].waiting()-share[i], left)",
		"i = len(b.lanes) - 1 - i\n\t\tn := min(b.lanes[i].waiting()-share[i], left)"},
	{"9.4", "critical pressure refuses nothing", "httpapi/pressure.go",
		"level == PressureCritical && priority == message.Critical",
		"level == PressureCritical"},
	{"9.5", "the process ends with the reader of its log", "appliance/forebay/serve.go",
		"signal.Ignore(syscall.SIGPIPE)",
		""},
	{"9.5", "the appliance ends with a listener for operators", "appliance/late.go",
		"l.fail(err)",
		"return err"},
	{"10.1", "the parts do not hear of a change", "appliance/reload/change.go",
		"if err := s.Apply(to); err != nil {",
		"if err := error(nil); err != nil {"},
	{"10.2", "mistakes are not looked at", "appliance/config/load.go",
		"Join(l.problems.err(), append(found, invalid...)",
		"Join(nil, Problems(nil)"},
	{"10.3", "a rollback leaves the files as they are", "appliance/reload/rollback.go",
		"if err := files.Write(); err != nil {",
		"if err := error(nil); err != nil {"},
	{"10.4", "changes have no time", "appliance/reload/history.go",
		"time.Now().UTC(), c.Text(), changed",
		"time.Time{}, c.Text(), changed"},
	{"10.4", "changes have no author", "appliance/reload/reload.go",
		"Version{Source: source, Who: who}",
		"Version{Source: source}"},
	{"10.5", "the file of the environment is not read", "appliance/config/load.go",
		"err = l.file(missing)",
		"err = nil"},
}

// apply returns the text of the file with the edit.
func (m *mutant) apply() (string, error) {
	text, err := os.ReadFile(filepath.Join("..", m.file))
	if n := strings.Count(string(text), m.old); err == nil && n != 1 {
		err = fmt.Errorf("%s has %d times, not once:\n\t%s\n"+
			"`make mutants` replaces that, so that %s, to see that the tests of criterion %s fail then. "+
			"Have the edit in appliance/mutants_test.go do the same to the code as it is now, and try it: make mutants RUN=%s", m.file, n, m.old, m.what, m.criterion, m.criterion)
	}
	return strings.Replace(string(text), m.old, m.new, 1), err
}

// run returns which of the tests fail with the edit. It is laid over the sources: no file changes.
func (m *mutant) run(t *testing.T, tests []string, folders map[string][]string) (failed []string) {
	text, err := m.apply()
	must(t, "apply the edit", err)
	edited, overlay := filepath.Join(t.TempDir(), filepath.Base(m.file)), filepath.Join(t.TempDir(), "overlay.json")
	must(t, "write the edited file", os.WriteFile(edited, []byte(text), 0o600))
	original, err := filepath.Abs(filepath.Join("..", m.file))
	must(t, "find the file", err)
	list, err := json.Marshal(map[string]any{"Replace": map[string]string{original: edited}})
	must(t, "name the edited file", err)
	must(t, "write the overlay", os.WriteFile(overlay, list, 0o600))
	in := map[string][]string{}
	for _, name := range tests {
		for _, folder := range folders[name] {
			in[folder] = append(in[folder], name)
		}
	}
	for folder, names := range in {
		args := []string{"test", "-vet=off", "-count=1", "-timeout=3m", "-run=^(" + strings.Join(names, "|") + ")$", "./" + folder}
		if usesRapid(t, folder) { // which would look for the smallest example, and keep it beside the sources
			args = append(args, "-rapid.shrinktime=1ns", "-rapid.nofailfile")
		}
		cmd := exec.Command("go", args...)
		cmd.Dir = ".."
		// In the environment, the overlay also counts for the command that tests build.
		cmd.Env = append(os.Environ(), "FOREBAYTEST_BINARY=", "GOFLAGS="+os.Getenv("GOFLAGS")+" -overlay="+overlay)
		said, err := cmd.CombinedOutput()
		found := regexp.MustCompile(`(?m)^--- FAIL: (\w+)`).FindAllSubmatch(said, -1)
		if err != nil && len(found) == 0 {
			t.Fatalf("%s: the tests do not compile, or hang: %v\n%s", m.what, err, said[:min(len(said), 2000)])
		}
		for _, name := range found {
			failed = append(failed, string(name[1]))
		}
	}
	return failed
}

func usesRapid(t *testing.T, folder string) bool {
	files, err := filepath.Glob(filepath.Join("..", folder, "*_test.go"))
	must(t, "list the tests", err)
	return slices.ContainsFunc(files, func(name string) bool {
		text, err := os.ReadFile(name)
		must(t, "read the tests", err)
		return strings.Contains(string(text), `"pgregory.net/rapid"`)
	})
}

// TestMutants applies each edit, one at a time, and runs the tests that the manual names for the criterion. Each edit
// must make one fail, and each test must fail with one.
func TestMutants(t *testing.T) {
	if os.Getenv("FOREBAYTEST_MUTANTS") == "" {
		t.Skip("run `make mutants`")
	}
	rows, folders := criteria(t), testFolders(t)
	inOrder := func(a, b string) int { return cmp.Or(cmp.Compare(len(a), len(b)), strings.Compare(a, b)) }
	for _, criterion := range slices.SortedFunc(maps.Keys(rows), inOrder) {
		t.Run(criterion, func(t *testing.T) {
			tests := slices.DeleteFunc(rows[criterion], func(name string) bool { return strings.HasPrefix(name, "Benchmark") })
			blind := slices.Clone(tests)
			for _, m := range mutants {
				if m.criterion != criterion {
					continue
				}
				failed := m.run(t, tests, folders)
				t.Logf("%s: %s", m.what, strings.Join(failed, ", "))
				if len(failed) == 0 {
					t.Errorf("%s, and that fails none of %s", m.what, strings.Join(tests, ", "))
				}
				blind = slices.DeleteFunc(blind, func(name string) bool { return slices.Contains(failed, name) })
			}
			if len(blind) > 0 {
				t.Errorf("no edit fails %s: mend the test, add an edit that it is there for, or don't name it in packaging/doc/criteria.md", strings.Join(blind, ", "))
			}
		})
	}
}
