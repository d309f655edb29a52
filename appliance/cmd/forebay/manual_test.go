package main

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"forebay/appliance/test/testenv"
)

// envPrefixPattern matches an "env NAME=value" prefix before a shell command.
var envPrefixPattern = regexp.MustCompile(`^env (?:[A-Z_]+=\S* )+`)

// extractCommands returns the forebay commands in a Markdown page. blockCommands holds the commands
// in shell code blocks. inlineCommands holds the commands in inline code spans; these commands may
// lack their arguments.
func extractCommands(page string) (blockCommands, inlineCommands []string) {
	inShell := false
	for line := range strings.Lines(page) {
		line = strings.TrimSpace(line)
		if fence, ok := strings.CutPrefix(line, "```"); ok {
			inShell = !inShell && strings.HasPrefix(fence, "sh")
			continue
		}
		if !inShell {
			for _, m := range regexp.MustCompile("`(forebay [^`]+)`").FindAllStringSubmatch(line, -1) {
				inlineCommands = append(inlineCommands, m[1])
			}
			continue
		}
		line = strings.TrimPrefix(line, "sudo ")
		line = strings.TrimPrefix(line, "-u forebay ")
		line = envPrefixPattern.ReplaceAllString(line, "")
		if strings.HasPrefix(line, "forebay ") {
			blockCommands = append(blockCommands, line)
		}
	}
	return blockCommands, inlineCommands
}

// Every command in the manual and the README must exist and accept the flags and the number of
// arguments shown.
func TestCommandsInManualAreValid(t *testing.T) {
	testenv.SkipIfShort(t)
	pages, err := filepath.Glob("../../../packaging/doc/*.md")
	if err != nil || len(pages) == 0 {
		t.Fatalf("manual pages not found: %v", err)
	}
	checkedCount := 0
	for _, path := range append(pages, "../../../README.md") {
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		lines, inlineCommands := extractCommands(string(content))
		for i, line := range append(lines, inlineCommands...) {
			if err := parseCommandLine(line, i < len(lines)); err != nil {
				t.Errorf("%s: %s: %v", filepath.Base(path), line, err)
			}
			checkedCount++
		}
	}
	if checkedCount < 20 {
		t.Fatalf("found only %d commands; the extraction is probably broken", checkedCount)
	}
}

// Every command that an alert, an error message or the status page suggests must be a valid command
// line, including all required arguments.
func TestSuggestedCommandsAreValid(t *testing.T) {
	testenv.SkipIfShort(t)
	checkedCommands := 0
	check := func(path, text string) {
		for _, m := range regexp.MustCompile("`(forebay [^`]+)`").FindAllStringSubmatch(text, -1) {
			if err := parseCommandLine(m[1], true); err != nil {
				t.Errorf("%s: %s: %v", path, m[1], err)
			}
			checkedCommands++
		}
	}
	err := filepath.WalkDir("../../..", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case path == "../../../dist": // build output, which the packaging tests may be writing concurrently
			return filepath.SkipDir
		case err != nil || entry.IsDir() || strings.HasSuffix(path, "_test.go"):
			return err
		case strings.HasSuffix(path, ".go"):
			file, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
			if err != nil {
				return err
			}
			ast.Inspect(file, func(n ast.Node) bool {
				if literal, ok := n.(*ast.BasicLit); ok && literal.Kind == token.STRING {
					check(path, literal.Value)
				}
				return true
			})
		case filepath.Ext(path) == ".js", strings.HasSuffix(path, "help.txt"), strings.HasSuffix(path, "alerts.txt"):
			content, err := os.ReadFile(path)
			check(path, string(content))
			return err
		}
		return nil
	})
	if err != nil || checkedCommands < 20 {
		t.Fatalf("found only %d commands; the extraction is probably broken (%v)", checkedCommands, err)
	}
}

// parseCommandLine parses line as the program would, without running the command. If requireArgs is
// true, it also validates the positional arguments.
func parseCommandLine(line string, requireArgs bool) error {
	for _, shellSyntax := range []string{" #", " > ", " | ", " &"} {
		line, _, _ = strings.Cut(line, shellSyntax)
	}
	words := regexp.MustCompile(`"[^"]*"|\S+`).FindAllString(line, -1)[1:]
	cmd, args, err := rootCommand(&app{}).Find(words)
	if err != nil {
		return err
	}
	if err := cmd.ParseFlags(args); err != nil {
		return err
	}
	args = cmd.Flags().Args()
	switch {
	case cmd.HasSubCommands() && len(args) > 0 && args[0] != "…":
		return usagef("%s is not a subcommand of %s", args[0], cmd.CommandPath())
	case cmd.HasSubCommands() && requireArgs:
		return usagef("%s: missing subcommand", cmd.CommandPath())
	case requireArgs && cmd.Args != nil:
		return cmd.Args(cmd, args)
	}
	return nil
}

// parseCommandLine must reject invalid commands. Other tests use that function to check the
// commands that appear in the manual and in error messages. If parseCommandLine accepted
// everything, those tests could never fail.
func TestParseCommandLineRejectsInvalidCommands(t *testing.T) {
	for _, line := range []string{
		"forebay acount list", "forebay config diff", "forebay send --prioritty high x", "forebay key revok x",
	} {
		if parseCommandLine(line, true) == nil {
			t.Errorf("%s: no error", line)
		}
	}
}

// The certificate file names that the manual uses must be the ones that `cluster certs` writes.
func TestCertificateFilesInManualAreGenerated(t *testing.T) {
	page, err := os.ReadFile("../../../packaging/doc/deployment.md")
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	if o := runCommand(t, dir, nil, "cluster", "certs", "--dir", "certs", "1"); o.exitCode != 0 {
		t.Fatalf("cluster certs: %+v", o)
	}
	mentionedFiles := regexp.MustCompile(`(?:/etc/forebay/cluster|certs)/([a-z0-9-]+\.[a-z]+)`).
		FindAllStringSubmatch(string(page), -1)
	for _, m := range mentionedFiles {
		if _, err := os.Stat(filepath.Join(dir, "certs", m[1])); err != nil {
			t.Errorf("the manual mentions %s, which the command does not write", m[0])
		}
	}
	if len(mentionedFiles) < 6 {
		t.Errorf("found only %d files in the manual; the pattern is probably outdated", len(mentionedFiles))
	}
}
