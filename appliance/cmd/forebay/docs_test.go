package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// TestManualPages: every command has a page with all of its options.
func TestManualPages(t *testing.T) {
	dir := t.TempDir()
	a := &app{version: "v9", environ: []string{"SOURCE_DATE_EPOCH=86400"}}
	root := rootCommand(a)
	if err := writeManPages(a, root, dir); err != nil {
		t.Fatal(err)
	}
	page := func(name string) string {
		t.Helper()
		text, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil {
			t.Error(err)
		}
		if !strings.Contains(string(text), `"Jan 1970" "forebay v9"`) {
			t.Errorf("%s has not the date and the version of the build", name)
		}
		return strings.ReplaceAll(string(text), `\-`, "-")
	}
	pages := 0
	var look func(*cobra.Command)
	look = func(c *cobra.Command) {
		text := page(strings.ReplaceAll(c.CommandPath(), " ", "-") + ".1")
		pages++
		c.Flags().VisitAll(func(f *pflag.Flag) {
			if !f.Hidden && !strings.Contains(text, "--"+f.Name) {
				t.Errorf("the page of %s does not have --%s", c.CommandPath(), f.Name)
			}
		})
		for _, sub := range c.Commands() {
			if sub.IsAvailableCommand() {
				look(sub)
			}
		}
	}
	look(root)
	if pages < 40 {
		t.Errorf("%d pages", pages)
	}
}
