package guarantees

import (
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/failover"
)

// startLaggingStandby returns a standby that has what pg has now, and gets nothing more.
func startLaggingStandby(pg *pgtest.Postgres) *pgtest.Postgres {
	standby := pg.StartStandby()
	pg.DetachStandby(standby)
	pg.ExecSQL("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_replication")
	return standby
}

// The erasure succeeds at the earliest moment after a failover that has lost the person's messages.
// The nodes still have them in their WALs.
func TestErasureFindsMessagesThatFailoverHasLost(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const person = "http://127.0.0.1:1/person"
		pg := pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, appliancetest.WithPostgres(pg.URL()))
		standby := startLaggingStandby(pg)
		for _, n := range c.Nodes {
			id := acceptance.SubmitWebhook(n, person, map[string]any{"send_at": time.Now().Add(time.Hour)})
			n.WaitForStatus(id, "scheduled")
		}
		time.Sleep(2 * failover.HeartbeatInterval)

		pg.FailOver(standby)
		deadline := time.Now().Add(2 * failover.Target)
		resp, err := c.Nodes[1].Admin.Erase(t.Context(), erasure.DataSubject{To: person})
		for err != nil && time.Now().Before(deadline) {
			time.Sleep(10 * time.Millisecond)
			resp, err = c.Nodes[1].Admin.Erase(t.Context(), erasure.DataSubject{To: person})
		}
		must(t, "erase", err)

		time.Sleep(2 * failover.Target)
		if rows := appliancetest.SearchPostgres(t, pg.URL(), person); len(rows) > 0 {
			t.Errorf("after the response %+v, the database has %q", resp, rows)
		}
	})
}

// forFailoverAndRestore runs a test twice on a node with PostgreSQL, once with each fault.
func forFailoverAndRestore(t *testing.T, test func(t *testing.T, s rollbackSite)) {
	for _, fault := range []string{"failover", "restore"} {
		t.Run(fault, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				pg, f := pgtest.StartPostgres(t), acceptance.NewTenantFixture(t)
				n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), f.Configure)
				test(t, rollbackSite{t, pg, f, n, fault == "restore"})
			})
		})
	}
}

// rollbackSite is a node whose database goes back in time.
type rollbackSite struct {
	t         *testing.T
	pg        *pgtest.Postgres
	fixture   *acceptance.TenantFixture
	node      *appliancetest.Node
	isRestore bool
}

// mark returns a function that takes the database back to its current state.
func (s rollbackSite) mark() (rollBack func()) {
	appliancetest.WaitUntilDrained(s.t, s.node.Admin)
	if !s.isRestore {
		standby := startLaggingStandby(s.pg)
		return func() {
			s.pg.FailOver(standby)
			time.Sleep(failover.Target)
		}
	}

	backup := s.pg.Backup()
	return func() {
		time.Sleep(2 * time.Minute) // until the stops are swept, and the WAL has let go
		s.pg.Stop(pgtest.StopFast)
		time.Sleep(failover.Target)
		s.pg.RestoreFrom(backup)
		acceptance.AwaitProblem(s.t, s.node, "POST /database/adopt", problem.ConfirmationRequired, "")
		must(s.t, "adopt the backup", s.node.Admin.TakeDatabaseOwnership(s.t.Context()))
		s.node.WaitForStore()
		must(s.t, "release", s.node.Admin.ReleasePausedMessages(s.t.Context()))
	}
}

func (s rollbackSite) erase(subject erasure.DataSubject, wantCount int) {
	s.t.Helper()
	resp, err := admin.Call[erasure.Response](s.t.Context(), s.node.Admin.Client, "POST /erasures",
		erasure.Request{DataSubject: subject, RemoveOptOuts: subject.To != ""})
	if err != nil || resp.Erased != wantCount {
		s.t.Fatalf("erase %+v: got %+v, %v; want %d erased", subject, resp, err, wantCount)
	}
}

func (s rollbackSite) wantNoRowWith(text string) {
	s.t.Helper()
	if rows := appliancetest.SearchPostgres(s.t, s.pg.URL(), text); len(rows) > 0 {
		s.t.Errorf("the database has %s in %q", text, rows)
	}
}

func (s rollbackSite) wantSentCount(want int) {
	s.t.Helper()
	if got := s.fixture.Vendor.RequestsWith(acceptance.ReplySecret); len(got) != want {
		s.t.Errorf("the vendor got %+v, want %d SMS", got, want)
	}
}

// wantNoMoreCallbacksWith returns a function that checks ann's callbacks since the call.
func (s rollbackSite) wantNoMoreCallbacksWith(text string) (check func()) {
	count := len(s.fixture.Receiver.AcceptedBodies("/ann"))
	return func() {
		for _, body := range s.fixture.Receiver.AcceptedBodies("/ann")[count:] {
			if strings.Contains(body, text) {
				s.t.Errorf("got a callback with %s after its erasure: %s", text, body)
			}
		}
	}
}

func smsTo(person int, sendAt time.Time) map[string]any {
	return map[string]any{"channel": "sms", "to": acceptance.PhoneNumber(person), "body": "Sale", "send_at": sendAt}
}

func optOut(t *testing.T, c acceptance.TenantClient, person int) {
	t.Helper()
	status, text := c.Request(http.MethodPut, "/v1/suppressions/"+acceptance.PhoneNumber(person), "")
	if status/100 != 2 {
		t.Fatalf("suppress: got %d %s", status, text)
	}
}

// The database goes back to when it had a sent message with its callback, a message that is about to
// become due, one that is due much later, and an opt-out. One more message came after that.
func TestErasedPersonDoesNotComeBack(t *testing.T) {
	testenv.SkipIfShort(t)
	forFailoverAndRestore(t, func(t *testing.T, s rollbackSite) {
		ann, bob := s.fixture.AddTenant(s.node, "ann", "plain"), s.fixture.AddTenant(s.node, "bob", "plain")
		ann.WaitForStatus(ann.MustSubmit(smsTo(1, time.Now())), "sent")
		dueAt := time.Now().Add(15 * time.Second)
		ann.MustSubmit(smsTo(1, dueAt))
		ann.MustSubmit(smsTo(1, dueAt.Add(time.Hour)))
		bystander := ann.MustSubmit(smsTo(2, dueAt))
		optOut(t, bob, 1)
		optOut(t, bob, 3)
		rollBack := s.mark()
		ann.MustSubmit(smsTo(1, dueAt))

		s.erase(erasure.DataSubject{To: acceptance.PhoneNumber(1)}, 4)
		defer s.wantNoMoreCallbacksWith(acceptance.PhoneNumber(1))()
		rollBack()
		time.Sleep(time.Minute)

		s.wantNoRowWith(acceptance.PhoneNumber(1))
		ann.Want("sent", bystander)
		s.wantSentCount(2)
		if text := bob.MustGet("/v1/suppressions"); !strings.Contains(text, acceptance.PhoneNumber(3)) {
			t.Errorf("got the list %s, want it to keep the other person", text)
		}
	})
}

// The restored entry is older than the erasure, but the person has opted out again since.
func TestOptOutAfterErasureSurvivesRepeatedErasure(t *testing.T) {
	testenv.SkipIfShort(t)
	forFailoverAndRestore(t, func(t *testing.T, s rollbackSite) {
		ann, bob := s.fixture.AddTenant(s.node, "ann", "plain"), s.fixture.AddTenant(s.node, "bob", "plain")
		optOut(t, ann, 1)
		optOut(t, bob, 1)
		rollBack := s.mark()

		s.erase(erasure.DataSubject{To: acceptance.PhoneNumber(1)}, 0)
		optOut(t, ann, 1)
		rollBack()
		time.Sleep(time.Minute)

		ann.WaitForStatus(ann.MustSubmit(smsTo(1, time.Now())), "suppressed")
		bob.WaitForStatus(bob.MustSubmit(smsTo(1, time.Now())), "sent")
	})
}

// A reference can name a person. One that other people's messages have too must keep stopping those.
func TestErasureTakesNumberAndOwnReferenceOutOfRaftFiles(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const ownReference, sharedReference = "reminder-for-patient-1", "spring-sale"
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure)
		ann := f.AddTenant(n, "ann", "plain")
		submitAndCancel := func(reference string, people ...int) {
			for _, person := range people {
				m := smsTo(person, time.Now().Add(time.Hour))
				m["client_ref"] = reference
				ann.MustSubmit(m)
			}
			status, text := ann.Request(http.MethodPost, "/v1/messages/cancel?client_ref="+reference, "")
			if status/100 != 2 {
				t.Fatalf("cancel: got %d %s", status, text)
			}
		}
		wantInRaft := func(want bool, texts ...string) {
			t.Helper()
			for _, text := range texts {
				files := acceptance.FindOnDisk(t, n, text)
				if (slices.Contains(files, "raft.db") || slices.Contains(files, "snapshot")) != want {
					t.Errorf("%s is in %q, want it in Raft's files: %v", text, files, want)
				}
			}
		}

		submitAndCancel(ownReference, 1)
		submitAndCancel(sharedReference, 1, 2)
		optOut(t, ann, 1)
		wantInRaft(true, acceptance.PhoneNumber(1), ownReference, sharedReference)

		_, err := n.Admin.EraseWithOptOuts(t.Context(), acceptance.PhoneNumber(1))
		must(t, "erase", err)
		time.Sleep(time.Minute)

		wantInRaft(false, acceptance.PhoneNumber(1), ownReference)
		wantInRaft(true, sharedReference)
	})
}

func TestErasedAccountDoesNotComeBack(t *testing.T) {
	testenv.SkipIfShort(t)
	forFailoverAndRestore(t, func(t *testing.T, s rollbackSite) {
		ann := s.fixture.AddTenant(s.node, "ann", "plain")
		ann.WaitForStatus(ann.MustSubmit(smsTo(1, time.Now())), "sent")
		dueAt := time.Now().Add(15 * time.Second)
		ann.MustSubmit(smsTo(1, dueAt))
		ann.MustSubmit(smsTo(1, dueAt.Add(time.Hour)))
		rollBack := s.mark()
		ann.MustSubmit(smsTo(1, dueAt))

		s.erase(erasure.DataSubject{Account: "ann"}, 4)
		defer s.wantNoMoreCallbacksWith(acceptance.PhoneNumber(1))()
		rollBack()
		later := ann.MustSubmit(smsTo(2, time.Now()))
		time.Sleep(time.Minute)

		s.wantNoRowWith(acceptance.PhoneNumber(1))
		ann.Want("sent", later)
		s.wantSentCount(2)
	})
}

// One message is in the store, and one is only in the WAL. Both become due while the store is down.
func TestAccountCancellationSurvivesOutageAndRestart(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, f := pgtest.StartPostgres(t), acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), f.Configure)
		ann := f.AddTenant(n, "ann", "plain")
		dueAt := time.Now().Add(failover.Target + 5*time.Second)
		stored := ann.MustSubmit(smsTo(1, dueAt))
		ann.WaitForStatus(stored, "scheduled")
		pg.Stop(pgtest.StopFast)
		time.Sleep(failover.Target)
		inWAL := ann.MustSubmit(smsTo(2, dueAt))

		resp, err := n.Admin.CancelAccountMessages(t.Context(), "ann")
		if err != nil || resp.Canceled != 0 || !strings.Contains(resp.Warning, "is recorded") {
			t.Fatalf("got %+v, %v; want no count, and a warning that the cancellation is recorded", resp, err)
		}
		later := ann.MustSubmit(smsTo(3, dueAt))
		n = n.Restart()
		ann = ann.Through(n)
		time.Sleep(time.Until(dueAt))
		pg.Start()
		time.Sleep(time.Minute)

		ann.Want("canceled", stored, inWAL)
		ann.Want("sent", later)
		if got := f.Vendor.RequestsWith(acceptance.ReplySecret); len(got) != 1 {
			t.Errorf("the vendor got %+v, want only the later SMS", got)
		}
	})
}

// The database takes no insert for longer than a cutoff leaves its messages to the request.
func TestSlowAccountCancellationCountsMessagesInWAL(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, f := pgtest.StartPostgres(t), acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), f.Configure)
		ann := f.AddTenant(n, "ann", "plain")
		_, err := n.Admin.ForceBreaker(t.Context(), "database", "open")
		must(t, "force the breaker open", err)
		ids := ann.Send("plain", 3)

		var operator sync.WaitGroup
		defer operator.Wait()
		operator.Go(func() {
			time.Sleep(20 * time.Second)
			if _, err := n.Admin.ForceBreaker(t.Context(), "database", "auto"); err != nil {
				t.Errorf("return the breaker to automatic control: %v", err)
			}
		})
		resp, err := n.Admin.CancelAccountMessages(t.Context(), "ann")
		if err != nil || resp.Canceled != len(ids) || resp.Warning != "" {
			t.Errorf("got %+v, %v; want %d canceled", resp, err, len(ids))
		}

		ann.Want("canceled", ids...)
		if got := f.Vendor.RequestsWith(acceptance.ReplySecret); len(got) > 0 {
			t.Errorf("the vendor got %+v, want nothing", got)
		}
	})
}
