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
	"forebay/appliance/reload"
	"forebay/httpapi/admin"
)

// This file has the commands that write configuration files. They run with their caller's rights,
// which the service does not have.

func (a *app) files() config.Files {
	return config.Files{Path: config.ResolvePath(a.configPath, a.environ), Environ: a.environ}
}

func configRollbackCommand(a *app) *cobra.Command {
	return command("rollback VERSION", func(cmd *cobra.Command, args []string) error {
		version, err := parseVersion(args[0])
		if err != nil {
			return err
		}
		return a.withClient(func(ctx context.Context, c *admin.Client, _ []string) error {
			return a.rollBack(ctx, c, reload.RollbackRequest{Version: version})
		})(cmd, args)
	})
}

func (a *app) rollBack(ctx context.Context, c *admin.Client, to reload.RollbackRequest) error {
	result, err := admin.Call[reload.Result](ctx, c, requestOf("config rollback"), to)
	if err != nil {
		return err
	}
	if !result.WriteDenied || a.server != "" {
		return a.printChange(result)
	}
	running, err := admin.QuickCall[config.Status](ctx, c, requestOf("config show"))
	if err != nil {
		return err
	}
	files := a.files()
	if !sameDirectory(files.Path, running.File) {
		return errors.New(result.Detail)
	}
	files.Environment = fmt.Sprint(running.Values["environment"])
	files, err = restoring(files, fmt.Sprint(running.Values["data_dir"]), to.Version)
	if err != nil {
		return err
	}
	unlock, err := files.Lock()
	if err != nil {
		return err
	}
	defer unlock()
	if err := write(files); err != nil {
		return err
	}
	result, err = admin.Call[reload.Result](ctx, c, requestOf("config rollback"), to)
	if err != nil {
		return err
	}
	return a.printChange(result)
}

// restoring returns the files with the edits of a rollback. These come from the history's file and
// not from the appliance, whose answers contain no secrets.
func restoring(files config.Files, dataDir string, version uint64) (config.Files, error) {
	history, err := reload.ReadHistory(dataDir)
	if errors.Is(err, fs.ErrPermission) {
		return files, fmt.Errorf("%w; run this with sudo", err)
	}
	if err != nil {
		return files, err
	}
	for _, v := range history {
		if v.Version == version && len(v.Files) > 0 {
			return files.WithRestoreEdits(v.Files, reload.HistoryFile(dataDir))
		}
	}
	return files, fmt.Errorf("%s does not have version %d", reload.HistoryFile(dataDir), version)
}

func sameDirectory(path, other string) bool {
	here, errHere := os.Stat(filepath.Dir(path))
	there, errThere := os.Stat(filepath.Dir(other))
	return errHere == nil && errThere == nil && os.SameFile(here, there)
}

// write makes the edits, or says what to do if it can't.
func write(files config.Files) error {
	err := files.WriteEdits()
	switch {
	case errors.Is(err, fs.ErrPermission):
		return fmt.Errorf("%w; run this with sudo", err)
	case errors.Is(err, syscall.EROFS):
		return fmt.Errorf("%w; change it where it comes from, for example in the ConfigMap", err)
	}
	return err
}

func (a *app) printChange(result reload.Result) error {
	if err := a.print(result, facts); err != nil {
		return err
	}
	return inForce(result)
}

func configEditCommand(a *app) *cobra.Command {
	return command("edit [FILE]", func(cmd *cobra.Command, args []string) error {
		files := a.files()
		path, err := files.PathOf(nameToEdit(files, args))
		if err != nil {
			return usageError{err}
		}
		before, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("%w; run this with sudo", err)
		}
		draft, text, err := a.edit(cmd.Context(), before)
		if err != nil {
			return err
		}
		if text == string(before) {
			fmt.Fprintln(a.stderr, path, "is unchanged")
			return os.Remove(draft)
		}
		// The edit may name another socket, so this comes first. Its error is a mistake in the
		// files, which the edit may correct.
		client, _ := a.client()
		defer client.Close()
		files.Edits = config.Edits{files.RelativeName(path): &text}
		unlock, err := save(files, path, before)
		if err != nil {
			fmt.Fprintln(a.stderr, "nothing has changed; your text is in", draft)
			return err
		}
		defer unlock()
		_ = os.Remove(draft) // the file has its text now
		ctx := cmd.Context()
		result, err := admin.Call[reload.Result](ctx, client, requestOf("config reload"), nil)
		if err != nil {
			return fmt.Errorf("%s is saved, but not in force: %w", path, err)
		}
		return a.printChange(result)
	})
}

// nameToEdit returns the file that the arguments name. Without any it is a drop-in if there is a
// directory for them, because an upgrade of the package replaces the main file.
func nameToEdit(files config.Files, args []string) string {
	if len(args) > 0 {
		return files.RelativeName(args[0])
	}
	if _, err := os.Stat(files.DropInDir()); err == nil {
		return "conf.d/50-local.yaml"
	}
	return filepath.Base(files.Path)
}

// edit runs the caller's editor on a copy of a text. It returns the copy's path and new text.
func (a *app) edit(ctx context.Context, before []byte) (draft, text string, err error) {
	file, err := os.CreateTemp(a.env("TMPDIR"), "forebay-*.yaml")
	if err != nil {
		return "", "", fmt.Errorf("make a copy to edit: %w", err)
	}
	_, err = file.Write(before)
	if err := errors.Join(err, file.Close()); err != nil {
		return "", "", fmt.Errorf("make a copy to edit: %w", err)
	}
	name := cmp.Or(a.env("VISUAL"), a.env("EDITOR"), "vi") // it may have arguments
	editor := exec.CommandContext(ctx, "/bin/sh", "-c", name+` "$1"`, "sh", file.Name())
	editor.Env, editor.Stdin, editor.Stdout, editor.Stderr = a.environ, a.stdin, a.stdout, a.stderr
	if err := editor.Run(); err != nil {
		_ = os.Remove(file.Name())
		return "", "", fmt.Errorf("%s: %w; nothing has changed. EDITOR names the editor", name, err)
	}
	after, err := os.ReadFile(file.Name())
	return file.Name(), string(after), err
}

// save writes the edits if they are valid, and nobody else has changed the file meanwhile. Then the
// files stay locked until the caller unlocks them.
func save(files config.Files, path string, before []byte) (unlock func(), err error) {
	c, sources, err := files.Load()
	err = config.JoinProblems(err, appliance.Check(c, sources))
	_, err = config.SplitProblems(err, func(p config.Problem) bool { return p.UnreadableCredential })
	if err != nil {
		return nil, err
	}
	unlock, err = files.Lock()
	if err != nil {
		return nil, err
	}
	if now, _ := os.ReadFile(path); bytes.Equal(now, before) {
		err = write(files)
	} else {
		err = fmt.Errorf("somebody else has changed %s meanwhile", path)
	}
	if err != nil {
		unlock()
		return nil, err
	}
	return unlock, nil
}
