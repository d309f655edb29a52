package httpapi

import (
	"context"
	"fmt"
	"time"

	"forebay/httpapi/body"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// ResendRequest is the optional body of POST /v1/messages/{id}/resend.
type ResendRequest struct {
	// Endpoint is the optional ID of a webhook endpoint. If it is set, the message must be an
	// event, and is resent only to that endpoint.
	Endpoint string `json:"endpoint"`
}

// resend handles POST /v1/messages/{id}/resend. It submits a copy of the message, which counts
// against the plan's limits and is written to the WAL like any other message.
func (in *submissionHandler) resend(req *apiRequest) error {
	defer in.releaseResources(req)
	meta, err := in.admitRequest(req)
	if err != nil {
		return err
	}

	var params ResendRequest
	if err = req.readOptionalJSON(&params); err != nil {
		return err
	}

	id, err := message.ParseID(req.params.ByName("id"))
	if err != nil {
		return message.ErrNotFound // a malformed ID cannot match any message
	}
	if err = req.checkMessageIsVisible(in.cfg.Messages, id); err != nil {
		return err
	}

	defer in.cfg.Messages.BeginResend()()
	original, reservation, err := in.loadContent(req, id, in.cfg.Messages.GetRecordForResend)
	if err != nil {
		return err
	}
	req.reservation = reservation

	toEndpoint := original.Channel == message.ChannelWebhook && endpoint.IsID(original.To)
	if !req.principal.HasScope(account.ScopeSend) && !toEndpoint {
		return forbiddenProblem("This key may only resend messages that were sent to an endpoint.")
	}
	if req.principal.ViaPortalLink {
		if e, _ := in.cfg.Endpoints.Get(original.To); !req.mayAccessEndpoint(e) {
			return message.ErrNotFound
		}
	}

	if err = in.buildResentMessage(req, &original, params, &meta); err != nil {
		return err
	}
	if err = in.acquireQuota(req); err != nil {
		return err
	}
	if e := in.endpointOf(&req.message); e != nil {
		in.cfg.Deliveries.ProbeIfUnreachable(req.r.Context(), e)
	}
	return in.appendAndRespond(req)
}

// endpointOf returns the endpoint that m is really sent to, or nil.
func (in *submissionHandler) endpointOf(m *message.Message) *endpoint.Endpoint {
	if m.Channel != message.ChannelWebhook || m.Test {
		return nil
	}
	e, _ := in.cfg.Endpoints.Get(m.To)
	return e
}

func disabledEndpointProblem() *problem.Problem {
	return problem.New(problem.NotResendable, "The endpoint is disabled. Enable it first.")
}

// loadContent calls get, which returns a message with its content. It reserves the memory first, so
// that a request that waits for memory holds no message. Unless there is an error, the caller must
// release the reservation.
func (in *submissionHandler) loadContent(
	req *apiRequest, id message.ID,
	get func(ctx context.Context, account string, id message.ID) (message.Record, error),
) (message.Record, body.Reservation, error) {
	ctx, account := req.r.Context(), req.principal.Account
	reservation, isReserved := in.bodyBudget.ReserveForLargestMessage(ctx, account)
	if !isReserved {
		return message.Record{}, body.Reservation{}, body.OverloadedProblem()
	}
	r, err := get(ctx, account, id)
	if err != nil {
		in.bodyBudget.Release(reservation)
		return message.Record{}, body.Reservation{}, fmt.Errorf("get message %s: %w", id, err)
	}
	wire.ResetWriteDeadline(ctx)
	return r, in.bodyBudget.Shrink(reservation, int64(r.EncodedSizeHint())), nil
}

// buildResentMessage sets req.message to a copy of the original message. If the account may no
// longer use the message's channel or provider, the copy is rejected, just as a new submission
// would be.
func (in *submissionHandler) buildResentMessage(
	req *apiRequest, original *message.Record, params ResendRequest, meta *submissionHeaderInfo,
) error {
	if req.withholdsContent(original) {
		return ErrNotResendable
	}

	m := &req.message
	*m = original.CopyForResend(time.Now())
	if req.principal.ViaPortalLink {
		// The platform identifies its own messages by these fields. A customer controls whether the
		// copy succeeds, and must not be able to fake a status of the original message.
		m.ClientRef, m.Metadata, m.CallbackURL = "", nil, ""
	}
	m.Priority = max(m.Priority, req.principal.Plan.MaxPriority())

	if params.Endpoint != "" {
		if m.Channel != message.ChannelWebhook || m.Type == "" {
			const detail = "Only an event can be resent to a single endpoint."
			return invalidFieldProblem(detail, "#/endpoint", "is allowed only for events")
		}
		// Accept only an endpoint ID. A raw URL would bypass the validation that is applied when an
		// endpoint is registered.
		if !endpoint.IsID(params.Endpoint) {
			return problem.New(problem.Invalid, "The message cannot be resent.",
				problem.FieldError{Pointer: "#/endpoint", Detail: "must be an endpoint ID"})
		}
		m.To = params.Endpoint
	}

	in.cfg.Router.PinProvider(m)
	if violation := in.cfg.Router.ResolveRecipient(m); violation != "" {
		// The provider's settings have changed since m was accepted.
		if m.Channel.HasProviders() {
			detail := "The message cannot be resent, because its recipient " + violation + "."
			return problem.New(problem.Invalid, detail)
		}
		return invalidFieldProblem("The message cannot be resent.", "#/endpoint", violation)
	}

	if err := in.checkMessageAllowed(req); err != nil {
		return err
	}
	if e := in.endpointOf(m); e != nil && e.IsDisabled() {
		return disabledEndpointProblem()
	}

	m.TraceParent, m.RequestID = meta.traceParent, meta.requestID
	if meta.idempotencyKey != "" {
		fingerprintSource := message.Message{Channel: m.Channel, To: m.To, ResendOf: original.ID}
		m.IdempotencyKey = req.principal.Namespace() + meta.idempotencyKey
		m.Fingerprint = fingerprintSource.PayloadFingerprint()
	}

	if p := in.checkUnsubscribeLink(m, m.ScopedIdempotencyKey()); p != nil {
		return p
	}
	return nil
}

// checkMessageAllowed checks req.message against the account's plan, the node's configuration and
// the node's load. It is for messages that the API builds itself, such as resends and test events.
// readMessage applies the same rules to a message that the client wrote.
func (in *submissionHandler) checkMessageAllowed(req *apiRequest) error {
	m := &req.message
	channel := m.Channel.String()
	switch {
	case !req.principal.Plan.AllowsChannelOf(m):
		return forbiddenProblem("The account's plan does not include the channel " + channel + ".")
	case !m.Test && !in.limits.Load().Channels.Has(m.Channel):
		return forbiddenProblem("The channel " + channel + " is not enabled on this server.")
	case !in.cfg.Router.HasProvider(m):
		return forbiddenProblem("The account no longer has access to this message's provider.")
	case in.cfg.Router.IsSMSOutsidePlan(m):
		return smsOutsidePlanProblem()
	}
	if violation := in.cfg.Router.CheckFrom(m); violation != "" {
		return forbiddenProblem("The message's from address " + violation + ".")
	}
	if p := loadSheddingProblem(in.cfg.Health.Pressure(), m.Priority); p != nil {
		return p
	}
	return nil
}
