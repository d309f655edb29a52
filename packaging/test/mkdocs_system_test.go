//go:build system

package test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// makeManual runs make manual in a new checkout, whose manual is the directory pages.
func makeManual(t *testing.T, pages string) (site, output string, err error) {
	requirePrograms(t, "make", "mkdocs")
	dir := t.TempDir()
	must(t, "copy the pages", os.CopyFS(dir+"/packaging/doc", os.DirFS(pages)))
	must(t, "copy the configuration", os.CopyFS(dir+"/packaging/manual", os.DirFS("../manual")))
	makefile, err := filepath.Abs("../../Makefile")
	must(t, "find the Makefile", err)
	out, err := exec.CommandContext(t.Context(), "make", "-C", dir, "-f", makefile, "manual").CombinedOutput()
	return dir + "/dist/manual", string(out), err
}

func TestManualBuildsAndCanBeSearchedOffline(t *testing.T) {
	t.Parallel()
	site, output, err := makeManual(t, "../doc")
	must(t, "make manual: "+output, err)
	page, err := os.ReadFile(site + "/index.html")
	must(t, "read the first page", err)
	if remote := regexp.MustCompile(`<(link|script|img) [^>]*="(https?:)?//[^>]*>`).Find(page); remote != nil {
		t.Errorf("the page loads %s", remote)
	}
	if !strings.Contains(string(page), `<script src="search/inline.js">`) {
		t.Error("the page does not load the search index as a script")
	}
	index, err := os.ReadFile(site + "/search/inline.js")
	must(t, "read the search index", err)
	if !strings.Contains(string(index), "scheduling.html#quiet-hours") {
		t.Error("the search index lacks the section on quiet hours")
	}
}

func TestManualDoesNotBuildWithBrokenLink(t *testing.T) {
	t.Parallel()
	pages := t.TempDir()
	for name, text := range map[string]string{
		"README.md": "# Manual\n\n## Pages\n\n| Page |\n|---|\n| [Page](page.md) |\n",
		"page.md": "# Page\n\n[a](#page) [b](README.md#pages) " +
			"[c](#no-anchor) [d](README.md#no-section) [e](../manual) [f](no-page.md) " +
			"[g][defined] [h][undefined] `list[0][1]`\n\n[defined]: #page\n",
		"unlisted.md": "# Unlisted\n",
	} {
		must(t, "write "+name, os.WriteFile(filepath.Join(pages, name), []byte(text), 0o600))
	}
	_, output, err := makeManual(t, pages)
	if err == nil {
		t.Error("the build succeeded")
	}
	for _, want := range []string{
		"link: #no-anchor", "link: index.html#no-section", "link: ../manual", "unlisted.md is in no table",
		"link: no-page.md", "undefined link: [h][undefined]",
		"7 warnings", // each one fails the build; MkDocs reports the missing page too
	} {
		if !strings.Contains(output, want) {
			t.Errorf("the output lacks %q:\n%s", want, output)
		}
	}
}
