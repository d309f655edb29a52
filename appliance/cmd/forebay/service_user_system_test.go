//go:build system

package main

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/test/testenv"
)

func TestChecksAsRootReportFilesThatServiceUserCannotRead(t *testing.T) {
	testenv.RequireRoot(t)
	const serviceID = 65534
	dir := t.TempDir()
	t.Chdir(dir)
	err := errors.Join(os.Chmod(filepath.Dir(dir), 0o755), os.Chmod(dir, 0o755),
		os.Mkdir("data", 0o700), os.Chown("data", serviceID, serviceID),
		os.Mkdir("conf.d", 0o750), os.Mkdir("secrets", 0o750),
		os.WriteFile("forebay.yaml", []byte("data_dir: data"), 0o640),
		os.WriteFile("conf.d/a.yaml", []byte("http: {admin_token_file: secrets/token}"), 0o640),
		os.WriteFile("secrets/token", []byte("secret"), 0o640))
	if err != nil {
		t.Fatal(err)
	}
	paths := []string{"forebay.yaml", "conf.d", "conf.d/a.yaml", "secrets", "secrets/token"}
	for _, unreadable := range append(paths, "") {
		for _, path := range paths {
			group := serviceID
			if path == unreadable {
				group = 0
			}
			if err := errors.Join(os.Chown(path, 0, group), os.Chmod(path, 0o750)); err != nil {
				t.Fatal(err)
			}
		}
		for _, command := range []string{"config", "upgrade"} {
			o := runCommand(t, dir, nil, command, "check", "--config", "forebay.yaml")
			isReported := strings.Contains(o.stdout+o.stderr, "cannot read "+unreadable)
			if want := unreadable != ""; isReported != want || (o.exitCode != 0) != want {
				t.Errorf("%s check with %q unreadable: %+v", command, unreadable, o)
			}
		}
	}
}
