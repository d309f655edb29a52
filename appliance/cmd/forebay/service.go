package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"forebay/appliance/config"
)

// packageCredentialsDir is the directory from which the packaged unit loads its credentials.
const packageCredentialsDir = "/etc/forebay/credentials"

// systemdService describes the unit forebay.service. The zero value means that there is no such
// unit.
type systemdService struct {
	exists    bool
	isStopped bool
	user      string
	groups    []string // names or IDs
	// environ holds the FOREBAY_ variables that the service gets at its next start. A later entry
	// overrides an earlier one.
	environ []string
	// unknowns says, for operators, which parts of the environment could not be read.
	unknowns []string
}

// serviceConfigFiles returns the configuration in files as the service would load it, with the
// command's own environment on top of the service's.
func (a *app) serviceConfigFiles(
	ctx context.Context, files config.Files,
) (config.Files, systemdService) {
	inspect := a.inspectService
	if inspect == nil {
		inspect = inspectService
	}
	service := inspect(ctx, files.Path)
	files.Environ = slices.Concat(service.environ, files.Environ)
	return files, service
}

// splitUnsetVariables removes from err the problems with secrets in variables that this command
// lacks, although the server may have them. unknowns describes those secrets for operators.
func splitUnsetVariables(err error) (unknowns []string, rest error) {
	unset, rest := config.SplitProblems(err,
		func(p config.Problem) bool { return p.IsUnsetVariable })
	for _, p := range unset {
		unknowns = append(unknowns, p.Key+" needs a variable that is not set for this command")
	}
	return unknowns, rest
}

// inspectService asks systemd about forebay.service, if configPath is the file that the packaged
// unit uses.
func inspectService(ctx context.Context, configPath string) systemdService {
	if configPath != config.DefaultPath {
		return systemdService{}
	}
	if _, err := os.Stat("/run/systemd/system"); err != nil { // see sd_booted(3)
		return systemdService{}
	}
	properties, err := exec.CommandContext(ctx, "systemctl", "show", "forebay.service",
		"--property=LoadState,MainPID,Environment,EnvironmentFiles,User,Group,SupplementaryGroups",
	).Output()
	if err != nil {
		return systemdService{unknowns: []string{"systemctl show forebay.service: " + err.Error()}}
	}
	return parseServiceProperties(string(properties))
}

var (
	// quotedWordPattern matches one entry in a list that `systemctl show` prints.
	quotedWordPattern = regexp.MustCompile(`"(\\.|[^"\\])*"|\S+`)
	// assignmentPattern matches a line of an environment file whose value is on that line alone and
	// needs no unescaping. The full syntax is in systemd.exec(5), under EnvironmentFile=.
	assignmentPattern = regexp.MustCompile(`^(\w+)\s*=\s*(?:'([^']*)'|"([^"\\]*)"|([^\s'"\\][^\\]*))?$`)
)

// parseServiceProperties interprets the output of `systemctl show`, and reads the environment files
// that the output names.
func parseServiceProperties(output string) (s systemdService) {
	properties := map[string][]string{}
	for line := range strings.Lines(output) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		properties[name] = append(properties[name], value)
	}
	property := func(name string) string { return strings.Join(properties[name], " ") }

	if property("LoadState") != "loaded" {
		return s
	}

	s.exists = true
	s.isStopped = property("MainPID") == "0"
	s.user = property("User")
	s.groups = append(s.groups, strings.Fields(property("Group"))...)
	s.groups = append(s.groups, strings.Fields(property("SupplementaryGroups"))...)

	// systemctl quotes an entry like Go does, but also escapes two of the shell's characters.
	toGoSyntax := strings.NewReplacer(`\\`, `\\`, `\$`, `$`, "\\`", "`")
	for _, entry := range quotedWordPattern.FindAllString(property("Environment"), -1) {
		if unquoted, err := strconv.Unquote(toGoSyntax.Replace(entry)); err == nil {
			entry = unquoted
		}
		if strings.HasPrefix(entry, "FOREBAY_") {
			s.environ = append(s.environ, entry)
		}
	}

	for _, file := range properties["EnvironmentFiles"] {
		path, ignoresErrors, _ := strings.Cut(file, " (ignore_errors=")
		s.readEnvironmentFile(path, ignoresErrors == "yes)")
	}

	return s
}

func (s *systemdService) readEnvironmentFile(path string, isOptional bool) {
	content, err := os.ReadFile(path)
	hasWildcard := strings.ContainsAny(path, "*?[") // only systemd expands wildcards
	if err != nil && (!isOptional || hasWildcard || !errors.Is(err, fs.ErrNotExist)) {
		s.unknowns = append(s.unknowns, "the service's environment: "+err.Error())
	}
	for i, line := range strings.Split(string(content), "\n") {
		if line = strings.TrimSpace(line); !strings.HasPrefix(line, "FOREBAY_") {
			continue
		}
		if m := assignmentPattern.FindStringSubmatch(line); m != nil {
			s.environ = append(s.environ, m[1]+"="+m[2]+m[3]+m[4])
		} else { // The line is not quoted in the text, because it may hold a secret.
			s.unknowns = append(s.unknowns, fmt.Sprintf("%s:%d: this command cannot read a value "+
				"with backslashes or line breaks", path, i+1))
		}
	}
}
