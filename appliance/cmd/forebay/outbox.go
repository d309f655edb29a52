package main

import (
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"forebay/appliance/outbox"
)

func relayCommand(a *app) *cobra.Command {
	var s sender
	var databaseFile string
	var printSchema bool
	cmd := command("outbox", func(cmd *cobra.Command, _ []string) error {
		if printSchema {
			_, err := io.WriteString(a.stdout, outbox.Schema)
			return err
		}
		if databaseFile == "" {
			return usagef("forebay outbox: add --database-file FILE, " +
				"which contains the URL of your application's PostgreSQL")
		}
		keys, err := s.keys(a)
		if err != nil {
			return err
		}
		database, err := os.ReadFile(databaseFile)
		if err != nil {
			return fmt.Errorf("read the database's URL: %w", err)
		}
		cfg := outbox.Config{
			DatabaseURL: strings.TrimSpace(string(database)),
			APIKey:      keys[0],
			Logger:      slog.New(slog.NewTextHandler(a.stderr, nil)),
		}
		if a.output == "json" {
			cfg.Logger = slog.New(slog.NewJSONHandler(a.stderr, nil))
		}
		if cfg.DatabaseURL == "" {
			return fmt.Errorf("%s is empty; write the database's URL into it", databaseFile)
		}
		cfg.URL, cfg.TLS, err = s.api(a)
		if err != nil {
			return err
		}
		r, err := outbox.New(cfg)
		if err != nil {
			return err
		}
		defer r.Close()
		return r.Run(cmd.Context())
	})
	s.flags(cmd)
	cmd.Flags().StringVar(&databaseFile, "database-file", "", "")
	cmd.Flags().BoolVar(&printSchema, "print-schema", false, "")
	return cmd
}
