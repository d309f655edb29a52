package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"forebay/appliance"
)

// Every command whose operation can require confirmation prints the consequences, and proceeds
// without a terminal only if the flag --yes is given.
func TestCommandsProceedOnlyAfterConfirmation(t *testing.T) {
	const consequences = "7 messages are lost."
	emptyExport := writeEmptyExport(t)
	var commands []string
	for _, op := range appliance.Operations() {
		if op.NeedsConfirmation {
			commands = append(commands, op.CLICommands()...)
		}
	}
	for _, want := range []string{"database adopt", "message release", "cluster remove NODE", "verify --write-off"} {
		if !slices.Contains(commands, want) {
			t.Errorf("`%s` does not ask for confirmation", want)
		}
	}
	for _, command := range commands {
		t.Run(command, func(t *testing.T) {
			confirmedCount := 0
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Query().Get("confirm") == "true" {
					confirmedCount++
					fmt.Fprint(w, `{"secret":"whsec_new"}`)
					return
				}
				w.Header().Set("Content-Type", "application/problem+json")
				w.WriteHeader(http.StatusConflict)
				fmt.Fprintf(w, `{"code":"confirmation_required","detail":%q}`, consequences)
			}))
			defer server.Close()
			line := strings.NewReplacer("NODE", "3", "[ID]", "x", "FILE", emptyExport).Replace(command)
			args := append(strings.Fields(line), "--server", server.URL)

			o := runCommand(t, t.TempDir(), nil, args...)
			if o.exitCode != 1 || confirmedCount != 0 || !strings.Contains(o.stderr, consequences) ||
				!strings.Contains(o.stderr, "--yes") {
				t.Errorf("without --yes: got %+v and %d confirmed requests", o, confirmedCount)
			}
			o = runCommand(t, t.TempDir(), nil, append(args, "--yes")...)
			if o.exitCode != 0 || confirmedCount != 1 || !strings.Contains(o.stderr, consequences) {
				t.Errorf("with --yes: got %+v and %d confirmed requests", o, confirmedCount)
			}
		})
	}
}

// writeEmptyExport returns the path of an account export without accounts.
func writeEmptyExport(t *testing.T) string {
	path := filepath.Join(t.TempDir(), "accounts.json")
	const content = `{"format":"forebay-accounts","version":1}`
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}
