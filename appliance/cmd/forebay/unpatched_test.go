package main

import (
	"bytes"
	"context"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv/freeport"
)

// runUnpatched is like runCommand, but for the binary of a plain `go build`.
func runUnpatched(t *testing.T, dir string, env []string, args ...string) commandResult {
	t.Helper()
	t.Chdir(dir)
	// The timeout only ends a server that should not have started.
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var stdout, stderr bytes.Buffer
	a := &app{isDevOnly: true, environ: env, stdin: strings.NewReader(""), stdout: &stdout, stderr: &stderr}
	code := execute(ctx, a, args)
	if log, ok := a.stderr.(*logQueue); ok {
		<-log.done
	}
	return commandResult{stdout.String(), stderr.String(), code}
}

// occupiedListeners returns settings with which a node opens its data, and then fails to listen.
func occupiedListeners(t *testing.T) []string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return []string{"FOREBAY_HTTP_LISTEN=" + l.Addr().String(), "FOREBAY_HTTP_OPS_LISTEN=" + freeport.Address(t)}
}

// describeFiles returns the name, size and modification time of everything in dir.
func describeFiles(t *testing.T, dir string) (files []string) {
	err := filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil {
			files = append(files, path+" "+fs.FormatFileInfo(info)+" "+info.ModTime().String())
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

func TestUnpatchedBinaryLeavesRealDataAlone(t *testing.T) {
	dir := t.TempDir()
	env := append(occupiedListeners(t), "FOREBAY_DATA_DIR="+dir+"/real", "FOREBAY_CONFIG="+dir+"/forebay.yaml")
	if err := os.WriteFile(dir+"/forebay.yaml", []byte("node: 1\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	runCommand(t, dir, env, "serve")
	if _, err := os.Stat(dir + "/real/wal/db"); err != nil {
		t.Fatal(err)
	}
	before := describeFiles(t, dir)

	for _, command := range []string{
		"serve", "serve --dev", "serve --dev=false", "restore --component wal --empty --yes",
		"wal salvage --yes", "cluster recover --yes", "upgrade check",
	} {
		o := runUnpatched(t, dir, env, strings.Fields(command)...)
		if o.exitCode != exitFailure {
			t.Errorf("%s: got %+v, want a failure", command, o)
		}
		checkOneErrorLine(t, o, "`make build`")
	}

	for _, command := range []string{"version", "config check", "wal verify"} {
		if o := runUnpatched(t, dir, env, strings.Fields(command)...); o.exitCode != exitOK {
			t.Errorf("%s: got %+v, want success", command, o)
		}
	}
	if after := describeFiles(t, dir); !slices.Equal(after, before) {
		t.Errorf("the files have changed from\n%s\nto\n%s", strings.Join(before, "\n"), strings.Join(after, "\n"))
	}
}

func TestUnpatchedBinaryReopensDevDataAfterFailedStart(t *testing.T) {
	dir, env := t.TempDir(), occupiedListeners(t)
	for range 2 {
		if o := runUnpatched(t, dir, env, "serve", "--dev"); !strings.Contains(o.stderr, "address already in use") {
			t.Fatalf("got %+v, want the node to get as far as listening", o)
		}
		if _, err := os.Stat(dir + "/data/wal/db"); err != nil {
			t.Fatal(err)
		}
	}
}
