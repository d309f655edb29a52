package main

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
)

func TestBackupNeverPassesThroughTerminal(t *testing.T) {
	f := newFakeAdmin(t, map[string]string{"GET /backup": "zip"})
	t.Chdir(f.dir)
	keyboard, terminal := openPseudoTerminal(t)
	if _, err := keyboard.WriteString("\x04"); err != nil { // so that a read would not hang
		t.Fatal(err)
	}
	if err := os.Symlink(terminal.Name(), "stdout"); err != nil {
		t.Fatal(err)
	}
	for command, want := range map[string]string{
		"backup -":              "standard output is a terminal",
		"restore -":             "standard input is a terminal",
		"backup --force stdout": "stdout is not a regular file",
	} {
		var stderr bytes.Buffer
		code := execute(t.Context(), &app{stdin: terminal, stdout: terminal, stderr: &stderr}, strings.Fields(command))
		if code != exitFailure || !strings.Contains(stderr.String(), want) {
			t.Errorf("%s: got exit code %d and %q, want %q", command, code, &stderr, want)
		}
	}
}

func TestUnattendedBackupFailureRaisesAlertUntilNextBackup(t *testing.T) {
	_, terminal := openPseudoTerminal(t)
	full, err := os.OpenFile("/dev/full", os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer full.Close()

	sim.Run(t, func(t *testing.T) {
		node := appliancetest.Start(t, appliancetest.WithEmbeddedStore)
		configFile := filepath.Join(t.TempDir(), "forebay.yaml")
		settings := "data_dir: " + node.DataDir() +
			"\nhttp: {admin_socket: " + node.StartupConfig().HTTP.AdminSocket + "}"
		if err := writeSecretFile(configFile, settings); err != nil {
			t.Fatal(err)
		}
		check := func(stdin io.Reader, stdout io.Writer, file string, wantCode int, wantAlert string) {
			t.Helper()
			var stderr bytes.Buffer
			a := &app{stdin: stdin, stdout: stdout, stderr: &stderr, dial: sim.Dialer(t)}
			if code := execute(t.Context(), a, []string{"backup", "--config", configFile, file}); code != wantCode {
				t.Fatalf("got exit code %d and %q, want %d", code, &stderr, wantCode)
			}
			time.Sleep(15 * time.Second)
			status, err := node.Admin.Status(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			i := slices.IndexFunc(status.Alerts, func(a monitor.Alert) bool { return a.Name == "backup_failing" })
			if (i >= 0) != (wantAlert != "") || (i >= 0 && !strings.Contains(status.Alerts[i].Summary, wantAlert)) {
				t.Errorf("got the alerts %+v, want %q", status.Alerts, wantAlert)
			}
		}

		check(terminal, full, "-", exitFailure, "")
		check(nil, full, "-", exitFailure, "no space left on device. This node has no backup yet.")
		check(nil, io.Discard, "-", exitOK, "")
		check(nil, io.Discard, configFile+"/none", exitFailure, "not a directory. Its last backup is from")
	})
}

func TestOnlyPackagedServiceFollowsBackupTimer(t *testing.T) {
	service := &app{environ: []string{"RUNTIME_DIRECTORY=/run/forebay/starts"}}
	if got := service.backupTimerLink(config.DefaultPath); got != packageBackupTimerLink {
		t.Errorf("the package's service: got %q", got)
	}
	if got := service.backupTimerLink("/srv/other.yaml") + new(app).backupTimerLink(config.DefaultPath); got != "" {
		t.Errorf("another node on the machine: got %q, want no timer", got)
	}
}
