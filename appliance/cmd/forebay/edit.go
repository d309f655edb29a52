package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"

	"github.com/spf13/cobra"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/internal/reload"
	"forebay/httpapi/admin"
)

// This file implements the commands that write configuration files. The CLI writes the files with
// the invoking user's privileges, because the service has no write access to them.

func (a *app) configFiles() config.Files {
	return config.FindFiles(a.configPath, a.environ)
}

func configRollbackCommand(a *app) *cobra.Command {
	return newCommand("rollback VERSION", func(cmd *cobra.Command, args []string) error {
		version, err := parseVersion(args[0])
		if err != nil {
			return err
		}
		return a.withClient(func(ctx context.Context, c *admin.Client, _ []string) error {
			return a.rollBackConfig(ctx, c, reload.RollbackRequest{Version: version})
		})(cmd, args)
	})
}

func (a *app) rollBackConfig(ctx context.Context, c *admin.Client, request reload.RollbackRequest) error {
	result, err := admin.Call[reload.Result](ctx, c, routeFor("config rollback"), request)
	if err != nil {
		return err
	}
	if !result.FileWriteDenied || a.serverURL != "" {
		return a.printReloadResult(result)
	}

	runningConfigStatus, err := admin.CallWithTimeout[config.Status](ctx, c, routeFor("config show"))
	if err != nil {
		return err
	}
	files := a.configFiles()
	if !sameDirectory(files.Path, runningConfigStatus.File) {
		return errors.New(result.Detail)
	}

	files.Environment = fmt.Sprint(runningConfigStatus.Values["environment"])
	files, err = withRollbackEdits(files, fmt.Sprint(runningConfigStatus.Values["data_dir"]), request.Version)
	if err != nil {
		return err
	}

	unlock, err := files.Lock()
	if err != nil {
		return err
	}
	defer unlock()
	if err := writeConfigEdits(files); err != nil {
		return err
	}

	result, err = admin.Call[reload.Result](ctx, c, routeFor("config rollback"), request)
	if err != nil {
		return err
	}
	return a.printReloadResult(result)
}

// withRollbackEdits returns a copy of files, with Edits set to restore the given configuration
// version. It reads that version's configuration from the history file on disk. The admin API
// cannot be used for this, because it returns configurations with their secrets redacted.
func withRollbackEdits(files config.Files, dataDir string, version uint64) (config.Files, error) {
	var history []reload.Version
	_, err := recovery.CheckFormat(dataDir)
	if err == nil {
		history, err = reload.ReadHistory(dataDir)
	}
	if errors.Is(err, fs.ErrPermission) {
		return files, fmt.Errorf("%w; run this command with sudo", err)
	}
	if err != nil {
		return files, err
	}
	for _, v := range history {
		if v.Version == version && len(v.Files) > 0 {
			return files.WithRestoredContents(v.Files, reload.HistoryFile(dataDir))
		}
	}
	return files, fmt.Errorf("%s does not contain version %d", reload.HistoryFile(dataDir), version)
}

func sameDirectory(path, other string) bool {
	dir, err := os.Stat(filepath.Dir(path))
	otherDir, otherErr := os.Stat(filepath.Dir(other))
	return err == nil && otherErr == nil && os.SameFile(dir, otherDir)
}

// writeConfigEdits writes the pending edits to disk and adds advice to permission errors.
func writeConfigEdits(files config.Files) error {
	err := files.WriteEdits()
	switch {
	case errors.Is(err, fs.ErrPermission):
		return fmt.Errorf("%w; run this command with sudo", err)
	case errors.Is(err, syscall.EROFS):
		return fmt.Errorf("%w; change the file at its source, such as the Kubernetes ConfigMap",
			err)
	}
	return err
}

func (a *app) printReloadResult(result reload.Result) error {
	if err := a.print(result, printFields); err != nil {
		return err
	}
	return errorFromReloadResult(result)
}

func configEditCommand(a *app) *cobra.Command {
	return newCommand("edit [FILE]", func(cmd *cobra.Command, args []string) error {
		files, _ := a.serviceConfigFiles(cmd.Context(), a.configFiles())
		path, err := files.PathOf(fileToEdit(files, args))
		if err != nil {
			return usageError{err}
		}
		originalText, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("%w; run this command with sudo", err)
		}
		draftPath, text, err := a.editInTempFile(cmd.Context(), originalText)
		if err != nil {
			return err
		}
		if text == string(originalText) {
			fmt.Fprintln(a.stderr, path, "is unchanged")
			return os.Remove(draftPath)
		}
		// Create the client before saving the edit, because the edit may change the admin socket's
		// path. Ignore an error from adminClient. Such an error means that the current
		// configuration files are invalid, and the edit may be about to fix them.
		client, _ := a.adminClient()
		defer client.Close()
		files.Edits = config.FileEdits{files.RelativeName(path): &text}
		unlock, err := validateAndSaveConfig(files, path, originalText)
		if err != nil {
			fmt.Fprintln(a.stderr, "no changes were made; your edits are saved in", draftPath)
			return err
		}
		defer unlock()
		_ = os.Remove(draftPath) // the draft's content is now in the real configuration file
		ctx := cmd.Context()
		result, err := admin.Call[reload.Result](ctx, client, routeFor("config reload"), nil)
		if err != nil {
			return fmt.Errorf("%s was saved but not applied: %w", path, err)
		}
		return a.printReloadResult(result)
	})
}

// fileToEdit returns the file named in args. The default is a drop-in file in conf.d, because a
// package upgrade would overwrite edits to the main configuration file. If conf.d does not exist,
// the default is the main file.
func fileToEdit(files config.Files, args []string) string {
	if len(args) > 0 {
		return files.RelativeName(args[0])
	}
	if _, err := os.Stat(files.DropInDir()); err == nil {
		return "conf.d/50-local.yaml"
	}
	return filepath.Base(files.Path)
}

// editInTempFile writes initialContent to a temporary file and opens that file in the user's
// editor. It returns the file's path and the edited text.
func (a *app) editInTempFile(ctx context.Context, initialContent []byte) (draftPath, text string, err error) {
	file, err := os.CreateTemp(a.getenv("TMPDIR"), "forebay-*.yaml")
	if err != nil {
		return "", "", fmt.Errorf("create temporary file: %w", err)
	}
	_, err = file.Write(initialContent)
	if err := errors.Join(err, file.Close()); err != nil {
		return "", "", fmt.Errorf("write temporary file: %w", err)
	}
	// The editor command may include arguments.
	name := cmp.Or(a.getenv("VISUAL"), a.getenv("EDITOR"), "vi")
	editor := exec.CommandContext(ctx, "/bin/sh", "-c", name+` "$1"`, "sh", file.Name())
	editor.Env, editor.Stdin, editor.Stdout, editor.Stderr = a.environ, a.stdin, a.stdout, a.stderr
	if err := editor.Run(); err != nil {
		_ = os.Remove(file.Name())
		return "", "", fmt.Errorf("%s: %w; no changes were made (set EDITOR to choose another "+
			"editor)", name, err)
	}
	editedText, err := os.ReadFile(file.Name())
	return file.Name(), string(editedText), err
}

// validateAndSaveConfig validates the edited configuration and writes files.Edits to disk.
// originalContent is what the caller read from the file at path. The function fails if the file has
// changed since then. On success, the configuration files remain locked until the caller calls
// unlock.
func validateAndSaveConfig(files config.Files, path string, originalContent []byte) (unlock func(), err error) {
	c, sources, err := files.Load()
	err = config.JoinProblems(err, appliance.CheckConfig(c, sources))
	_, err = config.SplitProblems(err, func(p config.Problem) bool { return p.IsUnreadableCredential })
	_, err = splitUnsetVariables(err) // the reload checks them
	if err != nil {
		return nil, err
	}
	unlock, err = files.Lock()
	if err != nil {
		return nil, err
	}
	if currentContent, _ := os.ReadFile(path); bytes.Equal(currentContent, originalContent) {
		err = writeConfigEdits(files)
	} else {
		err = fmt.Errorf("%s was modified by someone else while you were editing it", path)
	}
	if err != nil {
		unlock()
		return nil, err
	}
	return unlock, nil
}
