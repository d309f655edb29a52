package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/spf13/cobra"

	"forebay/appliance/tracking"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// Flags that select messages by the time of their acceptance.
var (
	since = flag("since", "accepted_after", moment)
	until = flag("until", "accepted_before", moment)
)

func pageSize(text string) (any, error) {
	if n, err := strconv.Atoi(text); err != nil || n < 1 || n > 100 {
		return nil, errors.New("out of range; write 1 to 100")
	}
	return text, nil
}

const followEvery = 500 * time.Millisecond // how often a followed message is looked at

func messageFollowCommand(a *app) *cobra.Command {
	return command("follow ID", a.withClient(func(ctx context.Context, c *admin.Client, args []string) error {
		for last := ""; ; {
			m, err := admin.Call[jsontext.Value](ctx, c, requestOf("message follow", args...), nil)
			if ctx.Err() != nil {
				return nil // an interrupt ends it
			}
			if err != nil {
				return err
			}
			v := members(treeOf(m))
			status := cell(v["status"])
			now := status
			for _, name := range []string{"hold_reason", "next_attempt_at", "error"} {
				if v[name] != nil {
					now += ", " + words(name) + ": " + cell(v[name])
				}
			}
			if all := now + cell(v["attempts"]); all != last {
				last = all
				if a.output == "json" {
					err = a.printJSON(m)
				} else {
					err = a.print(m, func(w io.Writer, _ any) { row(w, local(time.Now()), now) })
				}
				if err != nil {
					return err
				}
			}
			if slices.Contains([]string{"failed", "undelivered", "rejected", "expired"}, status) {
				return fmt.Errorf("message %s did not arrive: %s", args[0], now)
			}
			channel, _ := message.ParseChannel(cell(v["channel"]))
			arrived := status == "delivered" || status == "sent" && channel.SentIsFinal()
			if arrived || cell(v["final"]) == "yes" {
				return nil
			}
			_ = retry.Wait(ctx, followEvery)
		}
	}))
}

func exportCommand(a *app) *cobra.Command {
	o := newOperation(command("export", nil), nil, filter("to", "account"), usable(whose))
	o.routes = []string{requestOf("export")}
	o.RunE = a.withClient(func(ctx context.Context, c *admin.Client, args []string) error {
		request, body, err := o.fill(args)
		if err != nil {
			return err
		}
		_, err = c.Stream(ctx, request, body, a.stdout)
		return err
	})
	return o.Command
}

func usageTable(w io.Writer, answer any) {
	columns("day", "channel", "status", "count")(w, answer)
	row(w, "", "", "all", cell(members(treeOf(answer))["total"]))
}

const requeueStep = 1000 // how many messages one request may requeue

func messageRequeueCommand(a *app) *cobra.Command {
	order, callbacks, rate, yes := tracking.ResendRequest{}, false, 0, false
	o := newOperation(command("resend [ID…]", nil), nil, // its flags select the messages
		filter("channel", "account"), since, until, flag("status", "status", requeueable))
	o.RunE = a.withClient(func(ctx context.Context, c *admin.Client, args []string) error {
		if filtered := len(o.given) > 0 || callbacks; filtered == (len(args) > 0) || filtered && o.given["status"] == nil {
			return usagef("forebay message resend: which messages? Name them by ID, or select them with --status failed")
		}
		if rate < 1 || rate > requeueStep {
			return usagef("--rate %d is out of range; write 1 to %d", rate, requeueStep)
		}
		for _, text := range args {
			id, err := message.ParseID(text)
			if err != nil {
				return usagef("%q is not a message ID", text)
			}
			order.IDs = append(order.IDs, id)
		}
		if len(args) == 0 {
			if err := find(ctx, c, o.parameters(), callbacks, &order); err != nil {
				return err
			}
			question := fmt.Sprintf("Requeue %d messages with priority %s, %d a second?", len(order.IDs), order.Priority, rate)
			asks := len(order.IDs) > 0 && !order.DryRun && !yes && isTerminal(a.stdin) // in a script, nobody could answer
			if asks && !confirm(a, question) {
				return errors.New("nothing was changed")
			}
		}
		total, err := requeue(ctx, c, order, rate) // after an error, total says how many were requeued before it
		if err = errors.Join(err, a.print(total, facts)); err == nil && len(total.Rejected) > 0 {
			err = fmt.Errorf("%d of the messages cannot be requeued; the list above says why", len(total.Rejected))
		}
		return err
	})
	flags := o.Flags()
	flags.BoolVar(&callbacks, "callbacks", false, "")
	flags.StringVar(&order.Priority, "priority", "low", "")
	flags.IntVar(&rate, "rate", 100, "")
	flags.BoolVar(&order.DryRun, "dry-run", false, "")
	flags.BoolVarP(&yes, "yes", "y", false, "")
	return o.Command
}

func requeueable(text string) (any, error) {
	if status, ok := message.ParseStatus(text); !ok || status.IsPending() {
		return nil, errors.New("messages with this status can't be requeued; write for example failed, undelivered or expired")
	}
	return text, nil
}

// find adds to an order the messages that a filter selects now. Those that fail later are not part
// of it.
func find(
	ctx context.Context, c *admin.Client, filter url.Values, callbacks bool,
	order *tracking.ResendRequest,
) error {
	filter.Set("limit", "100")
	for {
		page, err := admin.Call[httpapi.Page[struct {
			ID       message.ID `json:"id"`
			Callback bool       `json:"callback"`
		}]](ctx, c, requestOf("message list")+"?"+filter.Encode(), nil)
		if err != nil {
			return err
		}
		for _, m := range page.Data {
			if callbacks || !m.Callback {
				order.IDs = append(order.IDs, m.ID)
			}
		}
		if !page.HasMore {
			return nil
		}
		filter.Set("cursor", page.NextCursor)
	}
}

// requeue has all messages of an order requeued, as many each second as rate says. A dry run goes
// as fast as it can.
func requeue(
	ctx context.Context, c *admin.Client, order tracking.ResendRequest, rate int,
) (total tracking.ResendResponse, err error) {
	if order.DryRun {
		rate = requeueStep
	}
	var next time.Time
	for step := range slices.Chunk(order.IDs, rate) {
		if err := retry.Wait(ctx, time.Until(next)); err != nil {
			return total, err
		}
		began := time.Now()
		order.IDs = step
		a, err := admin.Call[tracking.ResendResponse](ctx, c, requestOf("message resend"), order)
		if err != nil {
			return total, err
		}
		total.Matched += a.Matched
		total.Resent += a.Resent
		total.AlreadyResent += a.AlreadyResent
		total.Rejected = append(total.Rejected, a.Rejected...)
		if a.Resent > 0 {
			next = began.Add(time.Second)
		}
	}
	return total, nil
}

func confirm(a *app, question string) bool {
	fmt.Fprint(a.stderr, question+" [y/N] ")
	line, _ := bufio.NewReader(a.stdin).ReadString('\n')
	answer := strings.ToLower(strings.TrimSpace(line))
	return answer == "y" || answer == "yes"
}
