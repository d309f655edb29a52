package delivery

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/webhook"
)

const (
	maxShownReceivers = 10
	maxTriedAddresses = 100 // of one host; for each, all that waits of its account is read
)

// Held returns the webhooks of this node that wait for receivers whose last call has failed.
func (d *Delivery) Held() (held webhook.BlockedBacklog) {
	waiting := map[string]int{}
	for _, n := range *d.backlog.Load() {
		if n.OwnerNode == d.cfg.Node {
			waiting[n.Service] += n.Ready + n.Deferred
		}
	}
	for _, f := range d.failures.List() {
		name := sink.ServiceOf(f.Destination)
		if waiting[name] == 0 {
			continue
		}
		r := webhook.FailingReceiver{Name: name, Messages: waiting[name], Since: f.FailingSince, Cause: f.Cause}
		delete(waiting, name) // of the addresses of a host, the latest failure speaks for all
		d.locate(&r)
		held.Messages += r.Messages
		held.Receivers++
		held.TopReceivers = append(held.TopReceivers, r)
	}
	slices.SortFunc(held.TopReceivers, func(a, b webhook.FailingReceiver) int {
		return cmp.Or(b.Messages-a.Messages, strings.Compare(a.Name, b.Name))
	})
	held.TopReceivers = held.TopReceivers[:min(len(held.TopReceivers), maxShownReceivers)]
	return held
}

// locate adds where a receiver is and, if it is an endpoint, whose.
func (d *Delivery) locate(r *webhook.FailingReceiver) {
	id, ok := webhook.EndpointIDOf(r.Name)
	if !ok {
		r.Host = webhook.HostOfService(r.Name)
		return
	}
	r.Endpoint = id
	if e, _ := d.cfg.Group.Endpoints.Get(id); e != nil {
		shown := forOperators(e)
		r.Account, r.Host = shown.Account, shown.Host
	}
}

func (d *Delivery) ofReceivers() []admin.Operation {
	return []admin.Operation{{
		Route: "POST /receivers/:receiver/retry", Summary: "send now what waits for :receiver",
		MinRole: admin.RoleOperator,
		Handle:  d.tryReceiver,
		HandleOnNode: func(_ context.Context, q admin.NodeRequest) (any, error) {
			return d.tryHere(q.Params["receiver"]), nil
		},
	}}
}

// Tried is the answer to POST /receivers/NAME/try.
type Tried struct {
	// Unanswered names the nodes whose messages still wait, and why.
	Unanswered []string `json:"unreachable_nodes,omitempty"`
}

// tryReceiver has what waits for a webhook.FailingReceiver sent at once, by all nodes.
func (d *Delivery) tryReceiver(x *admin.Request) (any, error) {
	host, _ := d.service(x.Param("receiver"))
	status := d.cfg.Group.Breakers.Status(host)
	if status.Forced == breaker.ForcedOpen {
		return nil, problem.New(problem.Invalid,
			"its messages are paused by hand: `forebay breaker list` shows where")
	}
	known, missed := admin.CallAllNodes[bool](x)
	if !slices.Contains(known, true) {
		return nil, problem.New(problem.NotFound,
			"no receiver of this name fails: /status.json has those that do, in webhooks.held")
	}
	var err error
	if status.State != breaker.StateClosed {
		err = d.cfg.Group.ForceBreaker(x.Context(), host, breaker.Auto, x.Actor())
	}
	return Tried{Unanswered: admin.ErrorStrings(missed)}, err
}

// tryHere does this node's share, in the background. It reports whether it knows the receiver.
func (d *Delivery) tryHere(name string) bool {
	if id, ok := webhook.EndpointIDOf(name); ok {
		e, _ := d.cfg.Group.Endpoints.Get(id)
		if e != nil {
			d.moves.add(e.Account, name)
		}
		return e != nil
	}
	failures := slices.DeleteFunc(d.failures.List(), func(f webhook.Failure) bool {
		return sink.ServiceOf(f.Destination) != name
	})
	for _, f := range failures[:min(len(failures), maxTriedAddresses)] {
		d.moves.add(f.Account, f.Destination)
	}
	return len(failures) > 0
}
