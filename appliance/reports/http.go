package reports

import (
	"cmp"
	"context"
	"crypto/hmac"
	"errors"
	"fmt"
	"strings"
	"time"

	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/sink/gateway"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// ReceiveHTTPHook authenticates and applies a request to /hooks/http/PROVIDER/TOKEN.
func (h *Handler) ReceiveHTTPHook(ctx context.Context, req httpapi.HTTPHookRequest) error {
	req.Provider = gateway.ProviderInHookURL(req.Provider)
	provider := h.providers.Load().byName[req.Provider]
	if strings.HasPrefix(req.Token, gateway.ReplyTokenPrefix) && provider.HTTP.HasReplies() {
		return h.receiveHTTPReply(ctx, req, &provider)
	}
	return h.receiveHTTPReport(ctx, req)
}

// receiveHTTPReply handles a reply. A keyword takes effect even if the reply has nowhere to go.
func (h *Handler) receiveHTTPReply(
	ctx context.Context, req httpapi.HTTPHookRequest, provider *config.Provider,
) error {
	validToken, err := h.cfg.Channels.ReplyToken(req.Provider, &provider.HTTP)
	if err != nil {
		return err
	}
	if !hmac.Equal([]byte(req.Token), []byte(validToken)) {
		return h.rejectHTTPToken(reportSourceHTTPReply)
	}
	fields, err := h.readHTTPFields(reportSourceHTTPReply, req)
	if err != nil {
		return err
	}
	reply, err := provider.HTTP.ParseReply(fields)
	if err != nil {
		h.stats.recordFailure(reportSourceHTTPReply, reportUnreadable,
			fmt.Errorf("provider %s: %w", req.Provider, err))
		return problem.New(problem.Malformed, "The request cannot be read: "+err.Error()+".")
	}
	h.stats.recordSuccess(reportSourceHTTPReply, 1)
	// The reply comes first, because the WAL takes it even while the store is down.
	err = h.acceptReplies(ctx, []incomingReply{{reply, replyReceiver{req.Provider,
		message.ChannelHTTP, provider.Section, provider.HTTP.ReplyAccount}}})
	isStop, isStart := provider.HTTP.MatchKeyword(&reply)
	if !isStop && !isStart || h.cfg.Format.Current() < compat.V2 {
		return err
	}
	if p, ok := problem.FromError(err); ok && p.Code == problem.RateLimited {
		err = nil // repeats, for the rest of the day, could undo the person's next keyword
	}
	return cmp.Or(h.receiveKeyword(ctx, keywordSender{req.Provider, reply.From}, isStop), err)
}

// rejectHTTPToken counts a request with a wrong token, and returns its response.
func (h *Handler) rejectHTTPToken(source string) error {
	h.stats.recordFailure(source, reportRejected,
		errors.New("the URL's token is not one that this cluster issued for the provider"))
	return problem.New(problem.Forbidden, "The token in the URL is wrong.")
}

// readHTTPFields returns the fields of an authenticated request as a JSON object. If it cannot, it
// counts the request and returns its response.
func (h *Handler) readHTTPFields(source string, req httpapi.HTTPHookRequest) ([]byte, error) {
	body, err := req.ReadBody()
	if err != nil {
		h.stats.recordFailure(source, reportRejected,
			fmt.Errorf("provider %s: %w", req.Provider, err))
		return nil, err
	}
	fields, err := gateway.FieldsAsJSON(req.Query, req.ContentType, body)
	if err != nil {
		h.stats.recordFailure(source, reportUnreadable,
			fmt.Errorf("provider %s: %w", req.Provider, err))
		return nil, problem.New(problem.Malformed, "The request cannot be read: "+err.Error()+".")
	}
	return fields, nil
}

// receiveHTTPReport handles a delivery report. The token names the message, so nothing in the
// report has to be trusted to find it.
func (h *Handler) receiveHTTPReport(ctx context.Context, req httpapi.HTTPHookRequest) error {
	id := gateway.MessageIDInToken(req.Token)
	validToken, err := h.cfg.Channels.ReportToken(req.Provider, id)
	if err != nil {
		return err
	}
	if !hmac.Equal([]byte(req.Token), []byte(validToken)) {
		return h.rejectHTTPToken(reportSourceHTTP)
	}
	fields, err := h.readHTTPFields(reportSourceHTTP, req)
	if err != nil {
		return err
	}
	// The rules still apply to earlier messages after reports have been turned off.
	settings := h.providers.Load().byName[req.Provider].HTTP.Reports
	report, hasRule := settings.Classify(fields)
	if !hasRule {
		h.stats.recordSuccess(reportSourceHTTP, 0)
		return nil
	}
	r, err := h.cfg.Tracker.Get(ctx, "", id)
	switch {
	// The message was deleted or erased, or `forebay provider test` sent it.
	case errors.Is(err, message.ErrNotFound), err == nil && r.Status == message.Stored:
		h.stats.recordSuccess(reportSourceHTTP, 0)
		return nil
	case err != nil:
		return fmt.Errorf("find the reported message: %w", err)
	// The message has moved to a fallback, whose attempts only a delivery makes unnecessary.
	case r.CurrentProvider != "" && r.CurrentProvider != req.Provider &&
		report.Status != message.Delivered:
		h.stats.recordSuccess(reportSourceHTTP, 0)
		return nil
	}
	report.ID, report.At = id, time.Now()
	if err := h.applyReports(ctx, []message.Report{report}); err != nil {
		return fmt.Errorf("apply report: %w", err)
	}
	h.stats.recordSuccess(reportSourceHTTP, 1)
	return nil
}
