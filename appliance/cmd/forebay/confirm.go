package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/spf13/cobra"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
)

// addYesFlag adds the flag --yes to a command that calls app.confirm.
func (a *app) addYesFlag(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().BoolVarP(&a.assumeYes, "yes", "y", false, "")
	return cmd
}

// confirm prints the consequences of a command that can lose or repeat messages, and returns nil if
// the operator accepts them, either with the flag --yes or at a prompt. Without a terminal, nobody
// can reply to a prompt, so the flag is required.
func (a *app) confirm(ctx context.Context, consequences string) error {
	fmt.Fprintln(a.stderr, sanitizeText(consequences))
	if a.assumeYes {
		return nil
	}
	if !isTerminal(a.stdin) {
		return errors.New("nothing was changed; to proceed, repeat the command with --yes")
	}
	fmt.Fprint(a.stderr, "Proceed? [y/N] ")
	// Read in a goroutine, because an interrupt cancels ctx but does not end the read. The process
	// then exits, which ends the goroutine.
	replies := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(a.stdin).ReadString('\n')
		replies <- strings.ToLower(strings.TrimSpace(line))
	}()
	select {
	case reply := <-replies:
		if reply == "y" || reply == "yes" {
			return nil
		}
	case <-ctx.Done():
	}
	return errors.New("canceled; nothing was changed")
}

// callWithConfirmation sends an admin API request. If the node requires confirmation, the method
// asks the operator and then repeats the request. The first request is unconfirmed even with --yes,
// so that the output of a script also shows the consequences.
func (a *app) callWithConfirmation(
	ctx context.Context, c *admin.Client, request string, body any,
) (jsontext.Value, error) {
	result, err := a.callWithProgress(ctx, c, request, body)
	p, _ := errors.AsType[*problem.Problem](err)
	if p == nil || p.Code != problem.ConfirmationRequired {
		return result, err
	}
	if err := a.confirm(ctx, p.Detail); err != nil {
		return nil, err
	}
	separator := "?"
	if strings.Contains(request, "?") {
		separator = "&"
	}
	return a.callWithProgress(ctx, c, request+separator+admin.ConfirmParameter+"=true", body)
}
