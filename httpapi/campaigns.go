package httpapi

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"
	"unicode/utf8"

	"forebay/httpapi/payload"
	"forebay/wal/message"
)

// Campaigns counts and cancels the messages of an account that share a client_ref, for clients and
// for operators. Its methods take a query string with the parameter client_ref.
type Campaigns struct {
	Messages MessageService
	Account  string
	Mode     message.Mode
}

func (a *API) campaignsOf(req *apiRequest) Campaigns {
	return Campaigns{a.cfg.Messages, req.principal.Account, req.searchMode()}
}

// parseClientRefs returns the possible meanings of the parameter client_ref; see
// queryInterpretations.
func parseClientRefs(rawQuery string) (refs []string, _ error) {
	for _, rawQuery := range queryInterpretations(rawQuery) {
		values, p := parseParameters(rawQuery)
		if p != nil {
			return nil, p
		}
		ref := values.Get("client_ref")
		if !isValidFilterText(ref) {
			return nil, InvalidParameter("client_ref", invalidTextDetail)
		}
		refs = append(refs, ref)
	}
	return refs, nil
}

// CountsView is the response to GET /v1/messages/counts.
type CountsView struct {
	Total int         `json:"total"`
	Data  []CountView `json:"data"` // sorted by channel and status
	// UnusedFallbacks counts the scheduled and the canceled fallback messages, which are part of
	// neither Total nor Data.
	UnusedFallbacks []CountView `json:"unused_fallbacks,omitzero"`
}

// CountView is the number of messages for one combination of channel and status.
type CountView struct {
	Channel string `json:"channel"`
	Status  string `json:"status"`
	Count   int    `json:"count"`
}

func (a *API) countByRef(req *apiRequest) error {
	view, err := a.campaignsOf(req).Count(req.r.Context(), req.r.URL.RawQuery)
	if err != nil {
		return err
	}
	return req.writeJSON(view)
}

// Count counts the stored messages of a campaign. It is not an error if there are none.
func (c Campaigns) Count(ctx context.Context, rawQuery string) (CountsView, error) {
	var counts message.Counts
	refs, err := parseClientRefs(rawQuery)
	for _, ref := range refs {
		counts, err = c.Messages.CountByClientRef(ctx, c.Account, ref, c.Mode)
		if err != nil || len(counts) > 0 {
			break
		}
	}
	view := CountsView{Data: []CountView{}}
	byName := func(a, b message.CountKey) int {
		return cmp.Or(cmp.Compare(a.Channel.String(), b.Channel.String()),
			cmp.Compare(a.Status.String(), b.Status.String()))
	}
	for _, key := range slices.SortedFunc(maps.Keys(counts), byName) {
		row := CountView{key.Channel.String(), key.Status.String(), counts[key]}
		if key.IsUnusedFallback {
			view.UnusedFallbacks = append(view.UnusedFallbacks, row)
		} else {
			view.Total, view.Data = view.Total+row.Count, append(view.Data, row)
		}
	}
	return view, err
}

func (a *API) cancelByRef(req *apiRequest) error {
	if err := a.responseBudget.reserveInAdvance(req, maxCancelResponseBytes); err != nil {
		return err
	}
	view := func(r *message.Record) MessageView { return req.messageView(r, r.ID) }
	resp, err := a.campaignsOf(req).Cancel(req.r.Context(), req.r.URL.RawQuery, view)
	if err != nil {
		return err
	}
	return req.writeJSONWithStatus(resp.Status(), resp)
}

// Cancel stops a campaign, and cancels up to about 10,000 of its pending messages. It succeeds if
// a message is canceled, now or earlier, or if the campaign is stopped and the outcome is open.
func (c Campaigns) Cancel(
	ctx context.Context, rawQuery string, view func(*message.Record) MessageView,
) (CancelResponse, error) {
	refs, err := parseClientRefs(rawQuery)
	if err != nil {
		return CancelResponse{}, err
	}
	// Without its client, the request must still reach every node, and cancel a small campaign.
	ctx, cancel := outlive(ctx, maxAbandonedCancelDuration)
	defer cancel()

	// While no message is found, each meaning of the parameter is stopped, because a search that
	// has failed cannot tell which is meant.
	startedAt, result, resultErr := time.Now(), CancelResponse{}, message.ErrNotFound
	for _, ref := range refs {
		if utf8.RuneCountInString(ref) > payload.MaxClientRefLength {
			continue
		}

		cancellation := cancellation{Campaigns: c, view: view, startedAt: startedAt,
			isHandled: map[message.ID]bool{}, isMaybeSent: map[message.ID]bool{}}
		cancellation.run(ctx, ref)
		resp, err := cancellation.result()
		if cancellation.hasFoundAny() {
			return resp, err
		}

		hasFailed := resultErr != nil && !errors.Is(resultErr, message.ErrNotFound)
		if !hasFailed && !errors.Is(err, message.ErrNotFound) {
			result, resultErr = resp, err
		}
	}
	return result, resultErr
}

// outlive returns a context that is canceled d after parent.
func outlive(parent context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(parent))
	stop := context.AfterFunc(parent, func() { time.AfterFunc(d, cancel) })
	return ctx, func() { stop(); cancel() }
}
