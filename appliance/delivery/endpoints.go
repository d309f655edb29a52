package delivery

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/endpoint"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/sink/webhook"
	"forebay/wal/message"
)

// Endpoints are those of all accounts, held to the configuration of this node. They implement
// httpapi.EndpointService.
type Endpoints struct {
	*raftstate.Endpoints
	delivery *Delivery
}

func (d *Delivery) Endpoints() Endpoints { return Endpoints{d.cfg.Group.Endpoints, d} }

func (e Endpoints) Create(ctx context.Context, cmd endpoint.Endpoint) (*endpoint.Endpoint, error) {
	address, err := e.address(cmd.URL, cmd.PublicOnly)
	if err != nil {
		return nil, err
	}
	cmd.URL = address
	return e.Endpoints.Create(ctx, cmd)
}

func (e Endpoints) Update(ctx context.Context, cmd endpoint.Update) (*endpoint.Endpoint, error) {
	if cmd.URL != nil {
		address, err := e.address(*cmd.URL, cmd.PublicOnly)
		if err != nil {
			return nil, err
		}
		cmd.URL = &address
	}
	return e.Endpoints.Update(ctx, cmd)
}

// address returns an address as it is kept, or refuses it by the rules for messages.
func (e Endpoints) address(text string, publicOnly bool) (string, error) {
	text = message.TrimAddress(text)
	if f := e.delivery.InUse.Load().Web.WithPublicOnly(publicOnly).ValidateURL(text); f != nil {
		rule := strings.TrimSuffix(strings.TrimPrefix(f.Message, "The address "), ".")
		return "", problem.New(problem.Invalid, "The endpoint is not valid: url "+rule+".", problem.FieldError{Pointer: "#/url", Detail: rule})
	}
	u, _ := message.ParseWebhookURL(text, true)
	return u.String(), nil
}

// SendTestEvent posts an example event to an endpoint. What comes of it says nothing about the endpoint's
// health.
func (e Endpoints) SendTestEvent(ctx context.Context, to *endpoint.Endpoint, eventType string, body []byte) (
	answer httpapi.AttemptView, err error) {
	at, eventType := time.Now(), cmp.Or(eventType, "test")
	if len(body) == 0 {
		event := map[string]any{"type": eventType, "timestamp": message.Timestamp{Time: at},
			"data": map[string]bool{"test": true}}
		if body, err = json.Marshal(event, json.Deterministic(true)); err != nil {
			return answer, fmt.Errorf("encode event: %w", err)
		}
	}
	d := &sink.Delivery{Attempt: 1, Record: message.Record{ID: message.RandomID(at, e.delivery.cfg.Node, message.Normal),
		Message: message.Message{Account: to.Account, Channel: message.ChannelWebhook, To: to.ID, Type: eventType, Body: string(body)}}}
	sent, err := e.delivery.InUse.Load().Web.SendTest(ctx, d)
	fault := sink.AsDeliveryError(err)
	answer = httpapi.AttemptView{Outcome: sink.OutcomeOf(fault).String(), ChannelCode: sent.ChannelCode, Response: sent.ResponseExcerpt,
		DurationMS: time.Since(at).Milliseconds()}
	if fault != nil {
		answer.ChannelCode, answer.Response, answer.Error = fault.ChannelCode, fault.ResponseExcerpt, fault.Failure()
	}
	return answer, nil
}

// Address decides who gets a webhook or an event: see httpapi.Config. From then on, it goes
// wherever its endpoints are.
func (d *Delivery) Address(m *message.Message) (problem string) {
	all := d.cfg.Group.Endpoints
	switch id := message.AccountID(m.Account); {
	case m.Channel != message.ChannelWebhook:
	case m.IsEvent():
		for _, e := range all.Matching(id, m.Type) {
			m.EndpointIDs = append(m.EndpointIDs, e.ID)
		}
	case endpoint.IsID(m.To):
		if e, _ := all.Get(m.To); e == nil || e.Account != m.Account {
			return "is no endpoint of this account"
		}
	case len(all.ForAccount(id)) > 0:
		u, _ := message.ParseWebhookURL(m.To, true) // it was checked
		if e := all.ByURL(id, u.String()); e != nil {
			m.To = e.ID
		}
	}
	return ""
}

// service returns the service behind a destination: see dispatch.Config. For an endpoint it is the
// host where that is now. What is for one that is switched off goes to no host: it fails at once.
func (d *Delivery) service(destination string) (service string, there bool) {
	id, ok := webhook.EndpointIDOf(strings.TrimPrefix(destination, "test:"))
	if !ok {
		return sink.ServiceOf(destination), true
	}
	e, deleted := d.cfg.Group.Endpoints.Get(id)
	if e == nil || e.IsDisabled() {
		return message.ChannelWebhook.String(), !deleted
	}
	return webhook.ServiceOfURL(e.URL), true
}

// move is a destination of an account that has moved, or that an operator wants tried at once.
type move struct{ account, destination string }

// moves has those whose messages have not been looked at since.
type moves struct {
	sync.Mutex
	all  map[move]bool
	more chan struct{} // capacity 1
}

func (m *moves) add(account, destination string) {
	m.Lock()
	m.all[move{account, destination}] = true
	m.Unlock()
	retry.Signal(m.more)
}

func (m *moves) take() map[move]bool {
	m.Lock()
	defer m.Unlock()
	all := m.all
	m.all = map[move]bool{}
	return all
}

const movePause = time.Second // after the store could not be asked

// FollowEndpoints has what waits for an endpoint sent to its new address, or canceled, until ctx
// ends. If this process dies before that, each message learns it when its own time comes.
func (d *Delivery) FollowEndpoints(ctx context.Context) error {
	d.cfg.Group.Endpoints.OnRouteChange(func(e *endpoint.Endpoint) {
		d.moves.add(e.Account, webhook.Destination(e.ID))
	})
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-d.moves.more:
		}
		for m := range d.moves.take() {
			for d.DestinationChanged(ctx, m.account, m.destination) != nil {
				if retry.Wait(ctx, movePause) != nil {
					break
				}
			}
		}
	}
}
