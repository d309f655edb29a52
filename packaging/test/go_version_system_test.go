//go:build system

package test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

func TestBuildWarnsBelowTheGoReleasesInTheChecklist(t *testing.T) {
	page, err := os.ReadFile("../doc/deployment.md")
	if err != nil {
		t.Fatal(err)
	}
	sentence := regexp.MustCompile(`(?s)Build with at least Go\s.*?:`).Find(page)
	releases := regexp.MustCompile(`(1\.\d+)\.(\d+)`).FindAllStringSubmatch(string(sentence), -1)
	if len(releases) == 0 {
		t.Fatal("the production checklist names no patch release of Go")
	}
	wantsWarning := map[string]bool{"go1.99.0": false, "devel go1.99-abcdef": false}
	for _, release := range releases {
		minor := "go" + release[1]
		patch, _ := strconv.Atoi(release[2])
		wantsWarning[minor+"rc1"] = true
		wantsWarning[fmt.Sprintf("%s.%d X:nodwarf5", minor, patch-1)] = true
		wantsWarning[fmt.Sprintf("%s.%d", minor, patch)] = false
		wantsWarning[minor+".100"] = false
	}
	for version, want := range wantsWarning {
		fakeGo := filepath.Join(t.TempDir(), "go")
		script := "#!/bin/sh\n[ \"$*\" != 'env GOVERSION' ] || echo '" + version + "'\n"
		if err := os.WriteFile(fakeGo, []byte(script), 0o700); err != nil {
			t.Fatal(err)
		}
		output, err := exec.Command("make", "-C", "../..", "--assume-old=patched-badger",
			"build", "GO="+fakeGo).CombinedOutput()
		if got := strings.Contains(string(output), "known vulnerabilities"); err != nil || got != want {
			t.Errorf("%s: got error %v and output %q, want a warning: %v", version, err, output, want)
		}
	}
}
