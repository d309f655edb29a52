package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"forebay/appliance/internal/recovery"
	"forebay/appliance/internal/transfer"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/secret"
	"forebay/wal/disk"
)

const staleExportWarning = "warning: the export comes from a backup, a stopped node or a node " +
	"without a leader, so it may lack recent changes, such as revocations"

// accountExport holds the flags of `forebay account export`.
type accountExport struct {
	*app
	file, backup            string
	force, offline, decrypt bool
}

func accountExportCommand(a *app) *cobra.Command {
	e := &accountExport{app: a}
	cmd := newCommand("export [NAME…]", e.run)
	cmd.Flags().StringVar(&e.file, "file", "", "")
	cmd.Flags().BoolVar(&e.force, "force", false, "")
	cmd.Flags().BoolVar(&e.decrypt, "decrypt", false, "")
	cmd.Flags().BoolVar(&e.offline, "offline", false, "")
	cmd.Flags().StringVar(&e.backup, "backup", "", "")
	return cmd
}

func (e *accountExport) run(cmd *cobra.Command, names []string) error {
	isFromDisk := e.offline || e.backup != ""
	switch _, statErr := os.Lstat(e.file); {
	case e.offline && e.backup != "":
		return usagef("%s: specify either --offline or --backup", cmd.CommandPath())
	case isFromDisk && e.decrypt:
		return usagef("%s: --decrypt needs a running node; pass --key-file to the import instead",
			cmd.CommandPath())
	case e.file == "" && isTerminal(e.stdout):
		return usagef("%s: the export contains secrets; add --file", cmd.CommandPath())
	case statErr == nil && !e.force:
		return fmt.Errorf("%s already exists; choose another name or add --force", e.file)
	case isFromDisk:
		return e.exportFromDisk(names)
	}
	return e.withClient(e.exportFromNode)(cmd, names)
}

func (e *accountExport) exportFromNode(ctx context.Context, c *admin.Client, names []string) error {
	var response bytes.Buffer
	request := transfer.ExportRequest{Accounts: names, Decrypt: e.decrypt}
	if _, err := c.Stream(ctx, routeFor("account export"), request, &response); err != nil {
		return err
	}
	f, err := transfer.Parse(response.Bytes())
	if err != nil {
		return fmt.Errorf("read export: %w", err)
	}
	return e.write(f)
}

func (e *accountExport) exportFromDisk(names []string) error {
	state, err := e.readState()
	if err != nil {
		return err
	}
	f, err := transfer.Export(state, names)
	if err != nil {
		return err
	}
	f.MayBeStale = true
	return e.write(f)
}

func (e *accountExport) readState() (raftstate.StateCopy, error) {
	if e.backup != "" {
		return recovery.ReadAccountsInBackup(e.backup)
	}
	c, _, err := e.loadConfig()
	if err == nil {
		_, err = recovery.CheckFormat(c.DataDir)
	}
	if err != nil {
		return raftstate.StateCopy{}, err
	}
	return raftstate.ReadStoppedState(c.RaftConfig())
}

func (e *accountExport) write(f *transfer.File) error {
	plaintextCount, keyIDs := f.Encryption()
	if plaintextCount > 0 {
		fmt.Fprintf(e.stderr, "warning: the export contains %d secrets in clear text; protect it, "+
			"and delete it after use\n", plaintextCount)
	}
	if len(keyIDs) > 0 {
		fmt.Fprintln(e.stderr, "note: an import needs the encryption key",
			strings.Join(keyIDs, ", "))
	}
	if f.MayBeStale {
		fmt.Fprintln(e.stderr, staleExportWarning)
	}
	if e.file == "" {
		return f.Encode(e.stdout)
	}
	if err := disk.ReplaceFile(e.file, disk.OwnerOnlyPermissions, f.Encode); err != nil {
		return fmt.Errorf("write export: %w", err)
	}
	return e.print(map[string]any{"file": e.file, "accounts": len(f.Accounts)}, printFields)
}

func accountImportCommand(a *app) *cobra.Command {
	var dryRun, recreateDeleted bool
	var keyFiles []string
	run := func(ctx context.Context, c *admin.Client, args []string) error {
		f, err := a.readAccountExport(args[0], keyFiles)
		if err != nil {
			return err
		}
		if f.MayBeStale {
			fmt.Fprintln(a.stderr, staleExportWarning)
		}

		request := fmt.Sprintf("%s?dry_run=%t&recreate_deleted=%t",
			routeFor("account import"), dryRun, recreateDeleted)
		report, err := a.callWithConfirmation(ctx, c, request, f)
		if p, ok := errors.AsType[*problem.Problem](err); ok && len(p.Errors) > 0 {
			for _, field := range p.Errors {
				fmt.Fprintln(a.stderr, sanitizeText(args[0]+field.Pointer+" "+field.Detail))
			}
			return problem.New(p.Code, p.Detail)
		}
		if errors.Is(err, io.ErrUnexpectedEOF) {
			return errors.New("the connection to the node was lost, and a part of the file may " +
				"have been imported; repeat the command to import the rest")
		}
		if err != nil {
			return err
		}

		return a.print(report, printImportReport)
	}

	cmd := newCommand("import FILE", a.withClient(run))
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "")
	cmd.Flags().BoolVar(&recreateDeleted, "recreate-deleted", false, "")
	cmd.Flags().StringArrayVar(&keyFiles, "key-file", nil, "")
	return cmd
}

// readAccountExport reads an export from a file, or from standard input if path is "-". It decrypts
// the secrets in this process, so that the exporting cluster's keys never reach the other cluster.
func (a *app) readAccountExport(path string, keyFiles []string) (f *transfer.File, err error) {
	keys := make([]secret.Key, len(keyFiles))
	for i, keyFile := range keyFiles {
		text, err := disk.ReadSecret(keyFile)
		if err == nil {
			keys[i], err = secret.ParseKey(string(text))
		}
		if err != nil {
			return nil, fmt.Errorf("read --key-file: %w", err)
		}
	}

	var data []byte
	if path == "-" {
		data, err = io.ReadAll(a.stdin)
	} else {
		data, err = os.ReadFile(path)
	}
	if err == nil {
		f, err = transfer.Parse(data)
	}
	if err != nil {
		return nil, fmt.Errorf("read export: %w", err)
	}

	var keyring secret.Keyring
	keyring.SetKeys(keys)
	f.Decrypt(&keyring)
	return f, nil
}

func printImportReport(w io.Writer, result any) {
	report := convertViaJSON[transfer.Report](result)
	printCounts := func(label string, c transfer.Counts) {
		fmt.Fprintf(w, "%s\t%d\t%d\t%d\t%d\t%d\n",
			label, c.Plans, c.Platforms, c.Accounts, c.Keys, c.Endpoints)
	}
	fmt.Fprintln(w, "\tPLANS\tPLATFORMS\tACCOUNTS\tKEYS\tENDPOINTS")
	printCounts("added", report.Added)
	printCounts("existing", report.Existing)
	if len(report.Differences) > 0 {
		printRow(w, "")
		printTable(w, toJSONNode(report.Differences).children,
			[]string{"object", "account", "detail"})
	}
	if report.DryRun { // a real import has shown the warnings when it asked for confirmation
		printRow(w, "")
		for _, warning := range report.Warnings {
			printRow(w, warning)
		}
		printRow(w, "This was a dry run, so nothing was changed.")
	}
}
