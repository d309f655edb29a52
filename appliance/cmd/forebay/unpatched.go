package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"

	"github.com/spf13/cobra"

	"forebay/appliance/config"
	"forebay/appliance/internal/recovery"
	"forebay/wal/badgerfile"
)

var errMissingPatch = errors.New("this binary lacks Forebay's patch for Badger, so one disk " +
	"error can silently lose accepted messages; build it with `make build` or `make install` " +
	"instead of `go build`")

// builtForTests is set through the linker by tests that need a real process, so that a plain
// `go test` can run them.
var builtForTests string

// isDevOnlyBuild reports whether this binary must stay away from real data.
func isDevOnlyBuild() bool { return !badgerfile.IsPatched() && builtForTests == "" }

// commandsNeedingPatch lists the commands that write to a data directory, and the one that approves
// this binary for doing so.
var commandsNeedingPatch = []string{
	"forebay serve", "forebay restore", "forebay wal salvage", "forebay cluster recover",
	"forebay upgrade check",
}

// checkBuildAllows returns an error if cmd needs the patch for Badger, and this binary lacks it.
// `forebay serve --dev` passes, and is left to claimDevDataDir.
func (a *app) checkBuildAllows(cmd *cobra.Command) error {
	isDevMode, _ := cmd.Flags().GetBool("dev") // false for a command without the flag
	if !a.isDevOnly || isDevMode || !slices.Contains(commandsNeedingPatch, cmd.CommandPath()) {
		return nil
	}
	return fmt.Errorf("%s: %w", cmd.CommandPath(), errMissingPatch)
}

// claimDevDataDir returns an error if the data directory holds data that development mode has not
// created. The file of the development key is the mark of that mode. A new directory gets an empty
// one, because the first start may fail after it has created data, but before it has a key.
func claimDevDataDir(c config.Config) error {
	if _, err := os.Stat(devKeyFile(c)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if recovery.HasData(c) {
		return fmt.Errorf("the data of %s does not come from `forebay serve --dev`, and %w",
			c.DataDir, errMissingPatch)
	}
	if err := os.MkdirAll(c.DataDir, 0o700); err != nil {
		return fmt.Errorf("create data directory: %w", err)
	}
	return os.WriteFile(devKeyFile(c), nil, 0o600)
}
