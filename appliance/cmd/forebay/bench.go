package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/internal/loadtest"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

type benchFlags struct {
	apiFlags
	accountCount   int
	plan           string
	loadTestConfig loadtest.Config
}

func benchCommand(a *app) *cobra.Command {
	var b benchFlags
	cmd := newCommand("bench", func(cmd *cobra.Command, _ []string) error {
		if b.loadTestConfig.MessageCount > 0 && !cmd.Flags().Changed("duration") {
			b.loadTestConfig.Duration = 0
		}
		if b.accountCount < 0 || b.accountCount > 10_000 {
			return usagef("--accounts %d is out of range; use 1 to 10000", b.accountCount)
		}
		return runBench(cmd.Context(), a, &b)
	})

	b.register(cmd)
	flags := cmd.Flags()
	flags.IntVar(&b.accountCount, "accounts", 0, "")
	flags.StringVar(&b.plan, "plan", "", "")

	b.loadTestConfig.MessagesPerSecond = 1000
	flags.Func("rate", "", func(text string) (err error) {
		b.loadTestConfig.MessagesPerSecond, err = strconv.ParseFloat(text, 64)
		if text == "max" {
			b.loadTestConfig.MessagesPerSecond, err = 0, nil
		} else if err != nil || b.loadTestConfig.MessagesPerSecond <= 0 {
			err = errors.New("not a rate; use a number of messages per second, or max")
		}
		return err
	})

	flags.IntVarP(&b.loadTestConfig.Connections, "connections", "c", 64, "")
	flags.DurationVarP(&b.loadTestConfig.Duration, "duration", "d", 10*time.Second, "")
	flags.Uint64VarP(&b.loadTestConfig.MessageCount, "count", "n", 0, "")
	flags.DurationVar(&b.loadTestConfig.Timeout, "timeout", 10*time.Second, "")

	flags.StringVar(&b.loadTestConfig.Channel, "channel", "archive", "")
	flags.StringVar(&b.loadTestConfig.To, "to", "", "")
	flags.Func("priority", "", func(text string) error {
		p, ok := message.ParsePriority(text)
		if !ok {
			return errors.New("unknown priority; use critical, high, normal or low")
		}
		b.loadTestConfig.Priorities = append(b.loadTestConfig.Priorities, p)
		return nil
	})
	flags.IntSliceVar(&b.loadTestConfig.BodySizes, "size", nil, "")

	return cmd
}

func runBench(ctx context.Context, a *app, b *benchFlags) (err error) {
	if b.loadTestConfig.URL, b.loadTestConfig.TLS, err = b.resolveURL(a); err != nil {
		return err
	}

	if b.accountCount > 0 {
		c, clientErr := a.adminClient()
		if clientErr != nil {
			return clientErr
		}
		defer c.Close()
		defer func() { err = errors.Join(err, deleteBenchAccounts(c, b.accountCount)) }()
		if b.loadTestConfig.APIKeys, err = createBenchAccounts(ctx, c, b); err != nil {
			return err
		}
	} else if b.keyFile == "" && a.getenv("FOREBAY_KEY") == "" {
		return usagef("no API key: use --accounts 1 to create a temporary account, pass " +
			"--key-file FILE, or set FOREBAY_KEY")
	} else if b.loadTestConfig.APIKeys, err = b.apiKeys(a); err != nil {
		return err
	}

	if err := b.loadTestConfig.Validate(); err != nil {
		return usageError{err}
	}

	if isTerminal(a.stderr) {
		previousAcceptedCount := uint64(0)
		b.loadTestConfig.OnProgress = func(sentCount, ok uint64) {
			fmt.Fprintf(a.stderr, "\r\x1b[K%d sent, %d accepted, %d/s", sentCount, ok, ok-previousAcceptedCount)
			previousAcceptedCount = ok
		}
	}

	result, err := loadtest.Run(ctx, b.loadTestConfig)
	if b.loadTestConfig.OnProgress != nil {
		fmt.Fprint(a.stderr, "\r\x1b[K") // clear the progress line
	}
	if err != nil {
		return err
	}

	if err := a.print(result, printFields); err != nil {
		return err
	}
	if result.OK == 0 {
		return errors.New("no messages were accepted; see the results above for the cause")
	}
	return nil
}

func benchAccountID(i int) string { return fmt.Sprintf("bench-%d-%d", os.Getpid(), i) }

// createBenchAccounts creates the benchmark's temporary accounts and returns one API key for each.
// Unless the user chose a plan, the accounts get the development plan, because the other plans
// would rate-limit most of the load. If the development plan does not exist, they get the
// enterprise plan.
func createBenchAccounts(
	ctx context.Context, c *admin.Client, b *benchFlags,
) (keys []string, err error) {
	plan := cmp.Or(b.plan, "development")
	for i := range b.accountCount {
		account := cluster.CreateAccountRequest{ID: benchAccountID(i), Plan: plan, Name: "forebay bench"}
		_, err := admin.Call[any](ctx, c, routeFor("account create"), account)
		if b.plan == "" && problem.Is(err, problem.UnknownPlan) {
			plan, account.Plan = "enterprise", "enterprise"
			_, err = admin.Call[any](ctx, c, routeFor("account create"), account)
		}
		if err != nil {
			return nil, fmt.Errorf("create account %s: %w", account.ID, err)
		}
		request := routeFor("key create", account.ID)
		key, err := admin.Call[cluster.CreateKeyResponse](ctx, c, request, cluster.CreateKeyRequest{Label: "bench"})
		if err != nil {
			return nil, fmt.Errorf("create key for account %s: %w", account.ID, err)
		}
		keys = append(keys, key.Secret)
	}
	return keys, nil
}

// deleteBenchAccounts deletes the temporary accounts. It uses its own context, because it must also
// run after an interrupt.
func deleteBenchAccounts(c *admin.Client, accountCount int) (lastErr error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for i := range accountCount {
		request := routeFor("account delete", benchAccountID(i))
		_, err := admin.Call[any](ctx, c, request+"?waiting="+erasure.PendingActionCancel, nil)
		if err != nil && !problem.Is(err, problem.NotFound) {
			lastErr = fmt.Errorf("delete account %s: %w", benchAccountID(i), err)
		}
	}
	return lastErr
}
