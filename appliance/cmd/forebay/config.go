package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/reload"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
)

type configCheckResult struct {
	OK       bool            `json:"ok"`
	Files    []string        `json:"files"`
	Problems []configProblem `json:"problems"`
	Warnings []string        `json:"warnings"`
	// UncheckedCredentials lists the keys whose systemd credentials this user cannot read.
	UncheckedCredentials []string `json:"unchecked_credentials,omitempty"`
}

// configProblem is a config.Problem with the JSON field names of `forebay config check`, on which
// scripts depend.
type configProblem struct {
	Location string `json:"where,omitzero"`
	Key      string `json:"key,omitzero"`
	Message  string `json:"message"`
}

func printWarnings(w io.Writer, warnings []string) {
	for _, text := range warnings {
		printRow(w, "warning", text)
	}
}

func configCheckCommand(a *app) *cobra.Command {
	return newCommand("check [FILE]", func(cmd *cobra.Command, args []string) error {
		files := a.configFiles()
		if len(args) > 0 {
			files = config.FindFiles(args[0], a.environ)
		}
		files, service := a.serviceConfigFiles(cmd.Context(), files)
		c, sources, err := files.Load()
		unreadableCredentials, err := config.SplitProblems(config.JoinProblems(err, appliance.CheckConfig(c, sources)),
			func(p config.Problem) bool { return p.IsUnreadableCredential })
		var unsetVariables []string
		if service.exists { // otherwise, the command's environment stands for the server's
			unsetVariables, err = splitUnsetVariables(err)
		}
		unknowns, permissionErr := service.checkServiceCanRead(files.Path, c, sources)
		err = config.JoinProblems(err, permissionErr)
		var problems config.Problems
		if errors.As(err, &problems) && a.outputFormat == "json" {
			result := configCheckResult{Files: sources.Files}
			for _, p := range problems {
				result.Problems = append(result.Problems, configProblem{p.Location, p.Key, p.Message})
			}
			if err := a.print(result, nil); err != nil {
				return err
			}
			return fmt.Errorf("%s has %d problems", files.Path, len(problems))
		}
		if err != nil {
			return err
		}
		warnings := config.Warnings(c, sources)
		if exposure := c.Encryption.ExposureWarning(); exposure != "" {
			warnings = append(warnings, exposure)
		}
		for _, text := range slices.Concat(unknowns, service.unknowns, unsetVariables) {
			warnings = append(warnings, "not checked: "+text)
		}
		result := configCheckResult{OK: true, Files: sources.Files, Warnings: warnings}
		for _, p := range unreadableCredentials {
			if !slices.Contains(result.UncheckedCredentials, p.Key) {
				result.UncheckedCredentials = append(result.UncheckedCredentials, p.Key)
			}
		}
		return a.print(result, func(w io.Writer, _ any) {
			printWarnings(w, warnings)
			if keys := result.UncheckedCredentials; len(keys) > 0 {
				printRow(w, "note", "the service checks these systemd credentials when it starts: "+
					strings.Join(keys, ", "))
			}
			printRow(w, "ok", describeConfigFiles(sources))
		})
	})
}

// describeConfigFiles lists the files that were checked. The default file is optional, so a
// misnamed one would otherwise seem to have passed.
func describeConfigFiles(sources config.ValueSources) string {
	names := slices.Clone(sources.Files)
	for i, name := range names {
		if _, err := os.Stat(name); errors.Is(err, fs.ErrNotExist) {
			names[i] = "environment variables (" + name + " does not exist)"
		}
	}
	return strings.Join(names, ", ")
}

func configShowCommand(a *app) *cobra.Command {
	showRunning := a.withClient(func(ctx context.Context, c *admin.Client, _ []string) error {
		r, err := admin.CallWithTimeout[config.Status](ctx, c, routeFor("config show"))
		if err != nil {
			return err
		}

		header := fmt.Sprintf("# version %d, loaded %s\n", r.Version, formatLocalTime(r.LoadedAt))
		if len(r.KeysDifferingFromFiles) > 0 {
			header += "# keys that differ in the files: " + strings.Join(r.KeysDifferingFromFiles, ", ") + "\n"
		}
		return a.print(r, fixedTextPrinter(header+r.YAML))
	})

	var fromFile bool
	cmd := newCommand("show", func(cmd *cobra.Command, args []string) error {
		if !fromFile {
			err := showRunning(cmd, args)
			if err == nil || a.serverURL != "" || errors.As(err, new(*problem.Problem)) {
				return err
			}
		}

		c, sources, err := a.loadConfig()
		if err != nil {
			return err
		}
		return a.print(c.ToMap(), fixedTextPrinter(c.AnnotatedYAML(sources)))
	})

	cmd.Flags().BoolVar(&fromFile, "file", false, "")
	return cmd
}

func errorFromReloadResult(r reload.Result) error {
	switch {
	case r.Outcome == reload.OutcomeRejected && len(r.RejectedChanges) == 0:
		return errors.New(r.Detail)
	case r.Outcome == reload.OutcomeRejected:
		return fmt.Errorf("the configuration was rejected (%d errors); the previous "+
			"configuration is still running", len(r.RejectedChanges))
	case r.Outcome == reload.OutcomeFailed:
		return errors.New(r.Detail)
	case len(r.RejectedChanges) > 0:
		return fmt.Errorf("the configuration was only partly applied: %d changes were rejected",
			len(r.RejectedChanges))
	}
	return nil
}
