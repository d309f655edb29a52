package httpapi

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"forebay/httpapi/body"
	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// Resending is the body of POST /v1/messages/{id}/resend, which may be missing.
type Resending struct {
	// Endpoint is the only one of the account's endpoints that gets an event again.
	Endpoint string `json:"endpoint"`
}

// resend sends a message again. The new one goes the way of all others: within the plan's limits,
// and through the log.
func (in *intake) resend(x *exchange) error {
	defer in.release(x)
	from, err := in.admitRequest(x)
	if err != nil {
		return err
	}
	var order Resending
	if err = x.readOptional(&in.bodies, &order); err != nil {
		return err
	}
	id, err := message.ParseID(x.params.ByName("id"))
	if err != nil {
		return message.ErrNotFound // no message has such an id
	}
	sent, err := in.cfg.Messages.Resendable(x.r.Context(), x.who.Account, id)
	if err != nil {
		return fmt.Errorf("find the message %s: %w", id, err)
	}
	toEndpoint := sent.Channel == message.ChannelWebhook && endpoint.IsID(sent.To)
	if !x.who.HasScope(account.ScopeSend) && !toEndpoint {
		return forbidden("This key may only send again what was sent to an endpoint.")
	}
	held := body.Reservation{Bytes: int64(sent.SizeHint()), Owner: x.who.Account}
	if reserved := in.bodies.Reserve(x.r.Context(), held); !reserved {
		return body.OverloadedProblem()
	}
	x.held = held
	wire.ResetWriteDeadline(x.r.Context())
	if err = in.again(x, &sent, order, &from); err != nil {
		return err
	}
	if err = in.take(x); err != nil {
		return err
	}
	return in.append(x)
}

// again makes the new message. What the account's plan or the appliance no longer has is refused,
// as for any other message.
func (in *intake) again(x *exchange, sent *message.Record, order Resending, from *origin) error {
	m := &x.message
	*m = sent.NewResend(time.Now())
	m.Test = m.Test || x.who.Test
	m.Priority = max(m.Priority, x.who.Plan.MaxPriority())
	if order.Endpoint != "" {
		if m.Channel != message.ChannelWebhook || m.Type == "" {
			const detail = "Only an event can be sent to one endpoint."
			return invalid(detail, "#/endpoint", "is for events only")
		}
		if !endpoint.IsID(order.Endpoint) { // an address would lead past the rules for endpoints
			return problem.New(problem.Invalid, "The message cannot be sent again.",
				problem.FieldError{Pointer: "#/endpoint", Detail: "is not the id of an endpoint"})
		}
		m.To = order.Endpoint
	}
	if rule := in.cfg.Address(m); rule != "" {
		return invalid("The message cannot be sent again.", "#/endpoint", rule)
	}
	channel := m.Channel.String()
	switch {
	case !x.who.Plan.AllowsChannel(channel):
		return forbidden("The account's plan does not have channel " + channel + ".")
	case !m.Test && !in.inForce.Load().Channels.Has(m.Channel):
		return forbidden("The channel " + channel + " is not enabled on this appliance.")
	case !in.cfg.MaySend(m):
		return forbidden("The account no longer has the sender of this message.")
	}
	if p := shed(in.cfg.Pressure(), m.Priority); p != nil {
		return p
	}
	m.TraceParent, m.RequestID = from.traceParent, from.requestID
	if from.key != "" {
		what := message.Message{Channel: m.Channel, To: m.To, ResendOf: sent.ID}
		m.IdempotencyKey, m.Fingerprint = from.key, what.PayloadFingerprint()
	}
	return nil
}

// ResendingMany is the body of POST /v1/endpoints/{id}/resend.
type ResendingMany struct {
	Since  string `json:"since"`  // when the first of the messages was accepted
	Status string `json:"status"` // failed or all; empty means failed
	Cursor string `json:"cursor"` // NextCursor of the previous answer
}

type ResentMany struct {
	Resent     int    `json:"resent"`
	HasMore    bool   `json:"has_more"`
	NextCursor string `json:"next_cursor,omitzero"` // with HasMore
}

const (
	resendPage = 100 // messages that are looked at together
	mostResent = 200 // after which a request sends no further page, as each message costs a sync
)

// resendMany sends again what went to an endpoint, the newest first and with low priority. It goes
// as far as the account's plan allows, and says where to go on.
func (in *intake) resendMany(x *exchange) error {
	defer in.release(x)
	from, err := in.admitRequest(x)
	if err != nil {
		return err
	}
	var order ResendingMany
	if err = x.readOptional(&in.bodies, &order); err != nil {
		return err
	}
	id := x.params.ByName("id")
	if e, _ := in.cfg.Endpoints.Get(id); e == nil || e.Account != x.who.Account {
		return problem.New(problem.NotFound, "There is no such endpoint.")
	}
	q := message.Query{
		Account: x.who.Account,
		Channel: message.ChannelWebhook,
		To:      id,
		Limit:   resendPage,
		Outline: true,
	}
	if p := order.selects(&q); p != nil {
		return p
	}
	answer, err := in.resendAll(x, q, order.Status == "all", &from)
	if err != nil && answer.Resent == 0 {
		return err
	}
	return x.writeJSON(answer)
}

// selects checks the order, and has the query find its messages.
func (o *ResendingMany) selects(q *message.Query) *problem.Problem {
	var wrong []problem.FieldError
	var ok bool
	if q.AcceptedAfter, ok = payload.ParseTime(o.Since); !ok {
		wrong = append(wrong, problem.FieldError{Pointer: "#/since", Detail: timeRule})
	}
	if o.Status != "" && o.Status != "failed" && o.Status != "all" {
		wrong = append(wrong, problem.FieldError{Pointer: "#/status", Detail: "must be failed or all"})
	}
	if o.Cursor != "" {
		var err error
		if q.Before, err = message.ParseID(o.Cursor); err != nil {
			const rule = "must be next_cursor of the previous answer"
			wrong = append(wrong, problem.FieldError{Pointer: "#/cursor", Detail: rule})
		}
	}
	if wrong == nil {
		return nil
	}
	const detail = "The request breaks rules; all of them are listed."
	return problem.New(problem.Invalid, detail, wrong...)
}

// failures are the statuses of the messages that are sent again unless all are asked for.
var failures = []message.Status{message.Failed, message.Expired, message.Rejected}

// resendAll returns an error together with what was sent before it.
func (in *intake) resendAll(
	x *exchange, q message.Query, all bool, from *origin,
) (answer ResentMany, _ error) {
	for {
		wire.ResetWriteDeadline(x.r.Context())
		page, err := in.cfg.Messages.List(x.r.Context(), q)
		for i := 0; i < len(page.Records) && err == nil; i++ {
			r := &page.Records[i]
			failed := slices.Contains(failures, r.Status)
			var sent bool
			if failed || all && r.ResendOf.IsZero() { // a copy that has arrived need not come again
				sent, err = in.resendOne(x, r.ID, from)
			}
			if sent {
				answer.Resent++
			}
			if err == nil {
				q.Before = r.ID
			}
		}
		if err == nil && page.Next.IsZero() {
			return answer, nil
		}
		if err != nil || answer.Resent >= mostResent {
			answer.HasMore, answer.NextCursor = true, q.Before.String()
			return answer, err
		}
		q.Before = page.Next
	}
}

// resendOne sends one of many messages again, unless it is on its way, its text is gone, or
// somebody has done so before.
func (in *intake) resendOne(x *exchange, id message.ID, from *origin) (sent bool, err error) {
	r, err := in.cfg.Messages.Resendable(x.r.Context(), x.who.Account, id)
	if errors.Is(err, ErrNotResendable) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("find the message %s: %w", id, err)
	}
	if err = in.again(x, &r, Resending{}, from); err != nil {
		return false, err
	}
	x.message.Priority = message.Low
	x.message.SetResendIdempotencyKey(r.ID)
	x.receipt, x.repeated = message.Receipt{}, false
	if err = in.take(x); err != nil || x.repeated {
		return false, err
	}
	in.write(x)
	if err = in.count(x); err != nil {
		return false, err
	}
	return !x.receipt.Replayed, nil
}
