package main

import (
	"strings"
	"testing"
)

// TestClusterCommandsSendRequestsAndPrintResults checks the request that each cluster command sends
// and the output that it prints.
func TestClusterCommandsSendRequestsAndPrintResults(t *testing.T) {
	f := newFakeAdmin(t, map[string]string{"GET /cluster": clusterJSON, "POST /cluster/members": clusterJSON,
		"DELETE /cluster/members/4": strings.TrimSuffix(strings.TrimSpace(clusterJSON), "}") +
			`,"operators":[{"name":"anna","role":"admin","created_at":"2026-11-23T10:00:00Z"}]}`,
		"POST /cluster/transfer": clusterJSON})
	for _, tc := range []struct{ args, wantRequest string }{
		{"cluster status", "GET /cluster"},
		{"cluster add 4 10.0.0.4:7000", `POST /cluster/members {"address":"10.0.0.4:7000","node":4}`},
		{"cluster add 4 10.0.0.4:7000", `POST /cluster/members {"address":"10.0.0.4:7000","node":4}`},
		{"cluster remove 4", "DELETE /cluster/members/4"},
		{"cluster transfer --to 1", `POST /cluster/transfer {"node":1}`},
		{"cluster transfer", "POST /cluster/transfer"},
	} {
		t.Run(tc.args, func(t *testing.T) {
			args := strings.Fields(tc.args)
			o := runCommand(t, f.dir, nil, args...)
			if o.exitCode != 0 || o.stderr != "" {
				t.Fatalf("got %+v", o)
			}
			if got := f.lastRequest(t); got != tc.wantRequest {
				t.Errorf("got request %q, want %q", got, tc.wantRequest)
			}
			if tc.args == "cluster remove 4" { // this command's output also lists the operator tokens
				members, tokenList, _ := strings.Cut(o.stdout, "\nAnyone who controlled")
				o.stdout = members
				if !strings.Contains(strings.Join(strings.Fields(tokenList), " "),
					"NAME ROLE CREATED AT CREATED BY anna admin 2026-11-23") {
					t.Errorf("the output does not list the operator tokens:\n%s", tokenList)
				}
			}
			var lines []string
			for line := range strings.Lines(o.stdout) {
				lines = append(lines, strings.Join(strings.Fields(line), " "))
			}
			want := []string{"leader 2", "term 7", "waiting for node 1 is unreachable", "",
				"NODE ADDRESS ROLE REACHABLE LAG QUEUED RELEASE FORMATS",
				"1 10.0.0.1:7000 voter NO 12 3, 350 taken over by node 2 - -", "2 10.0.0.2:7000 leader yes 0 - - -",
				"4 10.0.0.4:7000 nonvoter yes - - - -", "", "Node 1 is unreachable. "}
			wantEnd := "`forebay cluster remove 1`. Nothing else is needed."
			if args[1] == "add" {
				want[len(want)-1], wantEnd = "The node was added.", "`forebay cluster status`."
			}
			if got := strings.Join(lines, "\n"); !strings.HasPrefix(got, strings.Join(want, "\n")) ||
				!strings.HasSuffix(got, wantEnd) {
				t.Errorf("printed:\n%s\nwant:\n%s", got, strings.Join(want, "\n"))
			}
			checkJSONOutput(t, runCommand(t, f.dir, nil, append(args, "--output", "json")...))
		})
	}
	for _, args := range []string{
		"cluster remove x", "cluster remove 0", "cluster add 65536 10.0.0.4:7000", "cluster add 4",
		"cluster transfer --to x", "cluster status 1",
	} {
		if o := runCommand(t, f.dir, nil, strings.Fields(args)...); o.exitCode != 2 ||
			strings.Count(o.stderr, "\n") != 1 {
			t.Errorf("%s: got %+v, want exit code 2 and one line on stderr", args, o)
		}
	}
}
