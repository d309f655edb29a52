package proxytest

import (
	"regexp"
	"slices"
	"strings"
	"testing"
)

func TestManualListsTheWeaknessesOfNginx(t *testing.T) {
	manual := string(readPackagingFile(t, "doc/deployment.md"))
	_, section, _ := strings.Cut(manual, "\n#### nginx\n")
	section, _, _ = strings.Cut(section, "\n#### ")

	var documented []Weakness
	for _, item := range regexp.MustCompile(`(?m)^- (?:\*\*(.*?)\*\*)?`).FindAllStringSubmatch(section, -1) {
		documented = append(documented, Weakness(item[1]))
	}
	if !slices.Equal(documented, NginxWeaknesses) {
		t.Errorf("the manual lists %q, and the tests make exceptions for %q", documented, NginxWeaknesses)
	}
}
