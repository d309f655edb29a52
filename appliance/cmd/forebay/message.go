package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/spf13/cobra"

	"forebay/appliance/internal/tracking"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// Flags that filter messages by the time at which they were accepted.
var (
	sinceFlag = withParsedFlag("since", "accepted_after", parseTime)
	untilFlag = withParsedFlag("until", "accepted_before", parseTime)
)

// callbacksFlag leaves callbacks out of a list unless the user asks for them. The review before a
// release keeps them, because they can be repeated like any other message.
func callbacksFlag(o *operationCommand) {
	boolFlag("callbacks")(o)
	o.PreRun = func(*cobra.Command, []string) {
		if !o.Flags().Changed("callbacks") && !o.Flags().Changed("may-repeat") {
			o.requestValues["callbacks"] = false
		}
	}
}

func parsePageSize(text string) (any, error) {
	if n, err := strconv.Atoi(text); err != nil || n < 1 || n > 100 {
		return nil, errors.New("out of range; use 1 to 100")
	}
	return text, nil
}

func messageShowCommand(a *app) *cobra.Command {
	show := func(ctx context.Context, c *admin.Client, args []string) error {
		m, err := admin.Call[jsontext.Value](ctx, c, routeFor("message show", args...), nil)
		if err != nil {
			return err
		}
		if err := a.print(m, printFields); err != nil || a.outputFormat == "json" {
			return err
		}
		return a.print(m, func(w io.Writer, _ any) { printCallbacks(ctx, w, c, m) })
	}
	return newCommand("show ID", a.withClient(show))
}

// printCallbacks prints a table of the callbacks about a message, oldest first. A failure to list
// them is only noted, because a message in the WAL can be shown while the store is down.
func printCallbacks(ctx context.Context, w io.Writer, c *admin.Client, m jsontext.Value) {
	fields := fieldsByName(toJSONNode(m))
	if fields["callback"] != nil || formatCell(fields["status"]) == "accepted" {
		return
	}
	query := url.Values{"account": {formatCell(fields["account"])}, "channel": {"webhook"},
		"client_ref": {formatCell(fields["id"])}}
	page, err := admin.CallWithTimeout[httpapi.Page[jsontext.Value]](
		ctx, c, routeFor("message list")+"?"+query.Encode())
	if err != nil {
		printRow(w, "")
		printRow(w, "cannot list the callbacks: "+err.Error())
		return
	}
	var callbacks []*jsonNode
	for _, item := range slices.Backward(page.Data) {
		if node := toJSONNode(item); fieldsByName(node)["callback"] != nil {
			callbacks = append(callbacks, node)
		}
	}
	if len(callbacks) > 0 {
		printRow(w, "")
		printRow(w, "callbacks:")
		printTable(w, callbacks, []string{"id", "accepted_at", "type", "status", "to"})
	}
}

// fallbackInUse returns the fields of a message's fallback if that decides whether the recipient
// gets anything, and otherwise nil.
func fallbackInUse(fields map[string]*jsonNode) map[string]*jsonNode {
	fallback := fieldsByName(fields["fallback_message"])
	own, _ := message.ParseStatus(formatCell(fields["status"]))
	switch status, _ := message.ParseStatus(formatCell(fallback["status"])); {
	case !status.Valid(), status == message.Canceled, own == message.Delivered, own == message.Read,
		status == message.Scheduled && !own.IsFailure():
		return nil
	}
	return fallback
}

// printMessageList adds to a message's status what became of its fallback and its resends.
func printMessageList(w io.Writer, result any) {
	page := toJSONNode(result)
	for _, m := range cmp.Or(fieldsByName(page)["data"], &jsonNode{}).children {
		fields := fieldsByName(m)
		if fallback := fallbackInUse(fields); fallback != nil {
			fields["status"].text += ", fallback " + formatCell(fallback["status"])
		}
		if outcome := fieldsByName(fields["resend"])["outcome"]; outcome != nil {
			fields["status"].text += ", resend " + formatCell(outcome)
		}
	}
	printTableOf(w, page, "id", "accepted_at", "status", "channel", "priority", "account", "to",
		"client_ref", "scheduled_at", "type", "title")
}

func messageCancelCommand(a *app) *cobra.Command {
	cancel := func(ctx context.Context, c *admin.Client, args []string) error {
		m, status, err := admin.CallWithStatus[jsontext.Value](ctx, c, routeFor("message cancel", args...), nil)
		if err != nil {
			return err
		}
		if status == http.StatusAccepted {
			fmt.Fprintln(a.stderr, "stopped; an attempt in flight may still arrive")
		}
		return a.print(m, printFields)
	}
	return newCommand("cancel ID", a.withClient(cancel))
}

const followPollInterval = 500 * time.Millisecond // how often `message follow` polls

func messageFollowCommand(a *app) *cobra.Command {
	return newCommand("follow ID", a.withClient(func(ctx context.Context, c *admin.Client, args []string) error {
		for id, lastState := args[0], ""; ; {
			m, err := admin.Call[jsontext.Value](ctx, c, routeFor("message follow", id), nil)
			if ctx.Err() != nil {
				return nil // an interrupt is not an error
			}
			if err != nil {
				return err
			}
			fields := fieldsByName(toJSONNode(m))
			status := formatCell(fields["status"])
			summary := status
			if id != args[0] {
				summary = "fallback " + status
			}
			for _, name := range []string{
				"provider", "scheduled_at", "maybe_sent", "hold_reason", "next_attempt_at", "error",
				"left_out",
			} {
				if fields[name] != nil {
					summary += ", " + fieldLabel(name) + ": " + formatCell(fields[name])
				}
			}
			if progressText := summary + formatCell(fields["attempts"]); progressText != lastState {
				lastState = progressText
				if a.outputFormat == "json" {
					err = a.printJSON(m)
				} else {
					err = a.print(m, func(w io.Writer, _ any) { printRow(w, formatLocalTime(time.Now()), summary) })
				}
				if err != nil {
					return err
				}
			}
			if fallback := fallbackInUse(fields); fallback != nil {
				id = formatCell(fallback["id"])
				continue
			}
			if slices.Contains([]string{"failed", "undelivered", "rejected", "expired"}, status) {
				return fmt.Errorf("message %s was not delivered: %s", args[0], summary)
			}
			// Most emails and many SMS get no report, but are not final for days.
			channel, _ := message.ParseChannel(formatCell(fields["channel"]))
			mayGetNoReport := channel == message.ChannelEmail ||
				channel.Transport() == message.ChannelHTTP
			reachedRecipient := status == "delivered" || (status == "sent" && mayGetNoReport)
			if reachedRecipient || formatCell(fields["final"]) == "yes" {
				return nil
			}
			_ = retry.Sleep(ctx, followPollInterval)
		}
	}))
}

func exportCommand(a *app) *cobra.Command {
	o := newOperationCommand(newCommand("export", nil), nil,
		nonEmptyStringFlags("to", "account"), withValidator(validateMessageSelector))
	o.routes = []string{routeFor("export")}
	o.RunE = a.withClient(func(ctx context.Context, c *admin.Client, args []string) error {
		request, body, err := o.buildRequest(args)
		if err != nil {
			return err
		}
		out := a.stdout
		if !isTerminal(out) { // on a terminal, the exported lines show the progress
			progress := newProgressPrinter(a.stderr)
			defer progress.clear()
			out = &exportWriter{out: out, progress: progress}
		}
		_, err = c.Stream(ctx, request, body, out)
		return err
	})
	return o.Command
}

func printUsageCounts(w io.Writer, result any) {
	tablePrinter("day", "channel", "status", "count")(w, result)
	printRow(w, "", "", "all", formatCell(fieldsByName(toJSONNode(result))["total"]))
}

const maxResendBatch = 1000 // maximum number of messages per resend request

func messageResendCommand(a *app) *cobra.Command {
	request, includeCallbacks, rate := tracking.ResendRequest{}, false, 0
	// The flags passed to newOperationCommand are filters that select the messages to resend.
	o := newOperationCommand(newCommand("resend [ID…]", nil), nil,
		nonEmptyStringFlags("channel", "account"), sinceFlag, untilFlag,
		withParsedFlag("status", "status", parseResendableStatus))

	o.RunE = a.withClient(func(ctx context.Context, c *admin.Client, args []string) error {
		hasFilter := len(o.requestValues) > 0 || includeCallbacks
		if hasFilter == (len(args) > 0) || (hasFilter && o.requestValues["status"] == nil) {
			return usagef("forebay message resend: specify either message IDs or a filter with " +
				"--status, such as --status failed")
		}
		if rate < 1 || rate > maxResendBatch {
			return usagef("--rate %d is out of range; use 1 to %d", rate, maxResendBatch)
		}

		for _, text := range args {
			id, err := message.ParseID(text)
			if err != nil {
				return usagef("%q is not a message ID", text)
			}
			request.IDs = append(request.IDs, id)
		}
		if len(args) != 1 { // the server would keep the priority in a last batch of one message
			request.Priority = cmp.Or(request.Priority, message.Low.String())
		}
		slices.SortFunc(request.IDs, message.ID.Compare)

		progress := newProgressPrinter(a.stderr)
		if len(args) == 0 {
			err := collectMessageIDs(ctx, c, o.queryParams(), includeCallbacks, &request, progress)
			if err != nil {
				return err
			}
			if len(request.IDs) > 0 && !request.DryRun {
				err := a.confirm(ctx, fmt.Sprintf("Up to %d messages will be sent again, with "+
					"priority %s, at %d per second.", len(request.IDs), request.Priority, rate))
				if err != nil {
					return err
				}
			}
		}

		// After an error, resendTotals still counts the messages that were resent before the error.
		resendTotals, err := resendMessages(ctx, c, request, rate, progress)
		if err = errors.Join(err, a.print(resendTotals, printFields)); err == nil && len(resendTotals.Rejected) > 0 {
			err = fmt.Errorf("%d of the messages could not be resent; see the list above for the "+
				"reasons", len(resendTotals.Rejected))
		}
		return err
	})

	flags := o.Flags()
	flags.BoolVar(&includeCallbacks, "callbacks", false, "")
	flags.StringVar(&request.Priority, "priority", "", "")
	flags.IntVar(&rate, "rate", 100, "")
	flags.BoolVar(&request.DryRun, "dry-run", false, "")
	return a.addYesFlag(o.Command)
}

func parseResendableStatus(text string) (any, error) {
	if status, ok := message.ParseStatus(text); !ok || status.IsPending() {
		return nil, errors.New("messages with this status cannot be resent; use a status such as " +
			"failed, undelivered or expired")
	}
	return text, nil
}

// collectMessageIDs finds all messages that currently match filter, and appends their IDs to
// request.IDs, ordered by the time of their originals. If a message and its resends match, only one
// of them is selected. Because the IDs are collected up front, messages that fail after this call
// are not resent.
func collectMessageIDs(
	ctx context.Context, c *admin.Client, filter url.Values, includeCallbacks bool,
	request *tracking.ResendRequest, progress *progressPrinter,
) error {
	defer progress.clear()

	filter.Set("limit", "100")
	idsByGroup := map[message.ResendGroup]message.ID{}
	for hasMore := true; hasMore; {
		page, err := admin.Call[httpapi.Page[struct {
			ID       message.ID `json:"id"`
			Event    message.ID `json:"event"`
			ResendOf message.ID `json:"resend_of"`
			To       string     `json:"to"`
			Test     bool       `json:"test"`
			Callback bool       `json:"callback"`
		}]](ctx, c, routeFor("message list")+"?"+filter.Encode(), nil)
		if err != nil {
			return err
		}

		for _, m := range page.Data {
			original := cmp.Or(m.ResendOf, m.Event, m.ID)
			group := message.ResendGroup{OriginalID: original, To: m.To, Test: m.Test}
			// Select only the newest message of each group. A resend needs the message's content,
			// and retention deletes the newest message's content last. The list is sorted newest
			// first, so the first match is the newest.
			if idsByGroup[group].IsZero() && (includeCallbacks || !m.Callback) {
				idsByGroup[group] = m.ID
			}
		}

		progress.showIfDue("found", len(idsByGroup))
		hasMore = page.HasMore
		filter.Set("cursor", page.NextCursor)
	}

	byOriginal := func(a, b message.ResendGroup) int { return a.OriginalID.Compare(b.OriginalID) }
	for _, group := range slices.SortedFunc(maps.Keys(idsByGroup), byOriginal) {
		request.IDs = append(request.IDs, idsByGroup[group])
	}
	return nil
}

// resendMessages resends all messages in request.IDs in batches, at no more than rate messages per
// second. A dry run is not rate limited.
func resendMessages(
	ctx context.Context, c *admin.Client, request tracking.ResendRequest, rate int,
	progress *progressPrinter,
) (combinedResponse tracking.ResendResponse, err error) {
	defer progress.clear()
	if request.DryRun {
		rate = maxResendBatch
	}

	var nextBatchAt time.Time
	totalCount := len(request.IDs)
	for batch := range slices.Chunk(request.IDs, rate) {
		if err := retry.Sleep(ctx, time.Until(nextBatchAt)); err != nil {
			return combinedResponse, err
		}

		start := time.Now()
		request.IDs = batch
		result, err := admin.Call[tracking.ResendResponse](ctx, c, routeFor("message resend"), request)
		if err != nil {
			return combinedResponse, err
		}

		combinedResponse.MatchedCount += result.MatchedCount
		combinedResponse.ResentCount += result.ResentCount
		combinedResponse.AlreadyResentCount += result.AlreadyResentCount
		combinedResponse.Rejected = append(combinedResponse.Rejected, result.Rejected...)
		progress.showIfDue(fmt.Sprintf("of %d processed", totalCount),
			combinedResponse.MatchedCount+len(combinedResponse.Rejected))

		if result.ResentCount > 0 {
			nextBatchAt = start.Add(time.Second)
		}
	}

	return combinedResponse, nil
}
