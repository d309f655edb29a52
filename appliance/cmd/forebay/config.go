package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/reload"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
)

type checked struct {
	OK       bool      `json:"ok"`
	Files    []string  `json:"files"`
	Problems []mistake `json:"problems"`
	Warnings []string  `json:"warnings"`
}

// mistake is a config.Problem under the names that scripts know from `config check`.
type mistake struct {
	Where   string `json:"where,omitzero"`
	Key     string `json:"key,omitzero"`
	Message string `json:"message"`
}

func configCheckCommand(a *app) *cobra.Command {
	return command("check [FILE]", func(_ *cobra.Command, args []string) error {
		file := config.ResolvePath(a.configPath, a.environ)
		if len(args) > 0 {
			file = args[0]
		}
		c, sources, err := config.Files{Path: file, Environ: a.environ}.Load()
		unread, err := config.SplitProblems(config.JoinProblems(err, appliance.Check(c, sources)),
			func(p config.Problem) bool { return p.UnreadableCredential })
		var problems config.Problems
		if errors.As(err, &problems) && a.output == "json" {
			answer := checked{Files: sources.Files}
			for _, p := range problems {
				answer.Problems = append(answer.Problems, mistake{p.Location, p.Key, p.Message})
			}
			if err := a.print(answer, nil); err != nil {
				return err
			}
			return fmt.Errorf("%s has %d problems", file, len(problems))
		}
		if err != nil {
			return err
		}
		warnings := config.Warnings(c, sources)
		for _, p := range unread {
			warnings = append(warnings, "not checked: "+p.String())
		}
		return a.print(checked{OK: true, Files: sources.Files, Warnings: warnings}, func(w io.Writer, answer any) {
			for _, text := range answer.(checked).Warnings {
				row(w, "warning", text)
			}
			row(w, "ok", strings.Join(sources.Files, ", "))
		})
	})
}

func configShowCommand(a *app) *cobra.Command {
	showRunning := a.withClient(func(ctx context.Context, c *admin.Client, _ []string) error {
		r, err := admin.QuickCall[config.Status](ctx, c, requestOf("config show"))
		if err != nil {
			return err
		}
		head := fmt.Sprintf("# version %d, since %s\n", r.Version, local(r.LoadedAt))
		if len(r.Drift) > 0 {
			head += "# the files differ in: " + strings.Join(r.Drift, ", ") + "\n"
		}
		return a.print(r, verbatim(head+r.YAML))
	})
	var file bool
	cmd := command("show", func(cmd *cobra.Command, args []string) error {
		if !file {
			err := showRunning(cmd, args)
			if err == nil || a.server != "" || errors.As(err, new(*problem.Problem)) {
				return err
			}
		}
		c, sources, err := a.config()
		if err != nil {
			return err
		}
		return a.print(c.ToMap(), verbatim(c.AnnotatedYAML(sources)))
	})
	cmd.Flags().BoolVar(&file, "file", false, "")
	return cmd
}

func inForce(r reload.Result) error {
	switch {
	case r.Outcome == reload.OutcomeRejected && len(r.Rejected) == 0:
		return errors.New(r.Detail)
	case r.Outcome == reload.OutcomeRejected:
		return fmt.Errorf("the configuration was rejected (%d mistakes); the previous one is still running", len(r.Rejected))
	case r.Outcome == reload.OutcomeFailed:
		return errors.New(r.Detail)
	case len(r.Rejected) > 0:
		return fmt.Errorf("not everything took effect: %d changes were rejected", len(r.Rejected))
	}
	return nil
}
