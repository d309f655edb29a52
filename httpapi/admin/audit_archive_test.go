package admin

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

func recordAccountEntry(l *AuditLog, name, action string, isChange bool) {
	l.RecordAccountRequest(httpapi.AuditEntry{IsChange: isChange, Action: action,
		Account: message.AccountID(name).Name(), Actor: account.Actor("key:of-" + name)})
}

func TestFloodsDisplaceOnlyTheirOwnAuditEntries(t *testing.T) {
	const limit = 16 << 10
	floods := map[string]func(l *AuditLog, action string){
		"an account's changes": func(l *AuditLog, action string) { recordAccountEntry(l, "loud", action, true) },
		"an account's reads":   func(l *AuditLog, action string) { recordAccountEntry(l, "quiet", action, false) },
		"the changes of an account's portal link": func(l *AuditLog, action string) {
			l.RecordAccountRequest(httpapi.AuditEntry{IsChange: true, Action: action,
				Account: message.AccountID("quiet").Name(), Actor: "link:of-quiet"})
		},
		"an operator's reads": func(l *AuditLog, action string) {
			l.Logger().Info("", "kind", kindOperatorAccess, "actor", "anna", "action", action)
		},
		"an operator's changes under many names": func(l *AuditLog, action string) {
			l.Logger().Info("", "kind", kindOperatorChange, "actor", "bob("+action+")", "action", action)
		},
	}
	for name, flood := range floods {
		l := &AuditLog{Path: filepath.Join(t.TempDir(), "audit.jsonl"), maxFileBytes: limit}
		for range 2 {
			l.Logger().Info("", "actor", "anna", "action", "keep")
			recordAccountEntry(l, "quiet", "keep", true)
		}
		for i := range 1000 {
			flood(l, fmt.Sprint("flood ", i))
			l.archivers.Wait()
		}
		lines := l.LatestLines()
		if text := fmt.Sprintf("%s", lines); strings.Count(text, `"keep"`) != 4 ||
			strings.Contains(text, `"flood 0"`) || !strings.Contains(string(lines[0]), "flood 999") {
			t.Errorf("after a flood of %s: %s", name, text)
		}
		if info, err := os.Stat(l.archivePath()); err != nil || info.Size() > limit+1024 {
			t.Errorf("after a flood of %s, the archive is too large: %v, %v", name, info, err)
		}
	}
}

func TestFloodsDoNotHideEntriesFromTheListing(t *testing.T) {
	l := &AuditLog{Path: filepath.Join(t.TempDir(), "audit.jsonl")}
	l.Logger().Info("", "actor", "anna", "action", "keep")
	recordAccountEntry(l, "quiet", "keep", true)
	for range 2 * maxAuditLinesReturned {
		recordAccountEntry(l, "loud", "flood", true)
		recordAccountEntry(l, "loud", "identical read", false)
	}
	text := fmt.Sprintf("%s", l.LatestLines())
	// The reads get a second entry if a new minute begins during the test.
	if strings.Count(text, "keep") != 2 || strings.Count(text, "flood") != maxAuditLinesReturned-1 ||
		strings.Count(text, "identical read") > 2 {
		t.Errorf("got %s", text)
	}
	if byAccount, byKey := l.latestMatchingLines("quiet", ""),
		l.latestMatchingLines("", "of-quiet"); len(byAccount) != 1 || len(byKey) != 1 {
		t.Errorf("the filters returned %s and %s", byAccount, byKey)
	}
}

// If a write had to wait for the archive, this test would deadlock.
func TestAuditWritesDoNotWaitForTheArchive(t *testing.T) {
	l := &AuditLog{Path: filepath.Join(t.TempDir(), "audit.jsonl"), maxFileBytes: 4 << 10}
	l.archiveMu.Lock()
	for range 100 {
		recordAccountEntry(l, "loud", "change", true)
	}
	l.archiveMu.Unlock()
	l.Close()
	if got := len(l.LatestLines()); got < 99 {
		t.Errorf("got %d of 100 entries", got)
	}
}

func TestOnlyPossibleChangesCountAsOperatorChanges(t *testing.T) {
	for _, test := range []struct {
		method  string
		op      Operation
		problem *problem.Problem
		want    auditKind
	}{
		{"POST", Operation{MinRole: RoleAdmin}, nil, kindOperatorChange},
		{"POST", Operation{MinRole: RoleOperator}, problem.New(problem.Unavailable, ""), kindOperatorChange},
		{"POST", Operation{MinRole: RoleAdmin}, problem.New(problem.Forbidden, ""), kindOperatorAccess},
		{"POST", Operation{MinRole: RoleAdmin, ReturnsSensitiveData: true}, nil, kindOperatorAccess},
		{"POST", Operation{Summary: "log in"}, nil, kindOperatorAccess},
		{"GET", Operation{MinRole: RoleAdmin}, nil, kindOperatorAccess},
	} {
		req := Request{HTTP: &http.Request{Method: test.method}, op: test.op}
		if got := req.auditKind(test.problem); got != test.want {
			t.Errorf("%+v: got %s", test, got)
		}
	}
}

func TestAuditFilterOmitsOtherAccountsThatMentionTheName(t *testing.T) {
	l := &AuditLog{Path: filepath.Join(t.TempDir(), "audit.jsonl")}
	recordAccountEntry(l, "shop", "own", true)
	recordAccountEntry(l, "blog", "shop", true)

	if got := l.latestMatchingLines("shop", ""); len(got) != 1 || !strings.Contains(string(got[0]), `"own"`) {
		t.Errorf("got %s, want only the entry of shop", got)
	}
}
