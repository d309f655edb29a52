package main

import (
	"fmt"
	"io"
	"log/slog"
	"strings"

	"github.com/spf13/cobra"

	"forebay/appliance/internal/outbox"
	"forebay/wal/disk"
)

func outboxCommand(a *app) *cobra.Command {
	var api apiFlags
	var databaseFile string
	var printSchema bool

	cmd := newCommand("outbox", func(cmd *cobra.Command, _ []string) error {
		if printSchema {
			_, err := io.WriteString(a.stdout, outbox.SchemaSQL)
			return err
		}

		if databaseFile == "" {
			return usagef("forebay outbox: missing --database-file FILE, which must contain the " +
				"URL of your application's PostgreSQL database")
		}

		keys, err := api.apiKeys(a)
		if err != nil {
			return err
		}
		databaseURL, err := disk.ReadSecret(databaseFile)
		if err != nil {
			return fmt.Errorf("read database URL: %w", err)
		}

		cfg := outbox.Config{
			DatabaseURL: strings.TrimSpace(string(databaseURL)),
			RereadDatabaseURL: func() string {
				latest, _ := disk.ReadSecret(databaseFile) // empty after an error
				return strings.TrimSpace(string(latest))
			},
			APIKey: keys[0],
			Logger: slog.New(slog.NewTextHandler(a.stderr, nil)),
		}
		if a.outputFormat == "json" {
			cfg.Logger = slog.New(slog.NewJSONHandler(a.stderr, nil))
		}
		if cfg.DatabaseURL == "" {
			return fmt.Errorf("%s is empty; it must contain the database URL", databaseFile)
		}
		cfg.URL, cfg.TLS, err = api.resolveURL(a)
		if err != nil {
			return err
		}

		poller, err := outbox.New(cfg)
		if err != nil {
			return err
		}
		defer poller.Close()
		return poller.Run(cmd.Context())
	})

	api.register(cmd)
	cmd.Flags().StringVar(&databaseFile, "database-file", "", "")
	cmd.Flags().BoolVar(&printSchema, "print-schema", false, "")
	return cmd
}
