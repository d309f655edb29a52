package appliance

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/rejection"
	"forebay/raftstate/roster"
	"forebay/raftstate/secret"
	"forebay/sink"
	"forebay/wal"
	"forebay/wal/message"
)

// This file adapts components to the interfaces that other components declare.

// laterDispatcher stands for the dispatcher in package stops, which is built first.
type laterDispatcher struct{ node *Appliance }

func (d laterDispatcher) CachedMessagesTo(recipient string) []message.Record {
	return d.node.delivery.Dispatcher.CachedMessagesTo(recipient)
}

// directStore is this node's direct connection to the store, whose inserts go through the packages
// reports and stops. Those are built after package forwarding.
type directStore struct{ node *Appliance }

func (s directStore) Health() sink.Health { return s.node.store.Health() }

func (s directStore) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	return s.node.reports.Insert(ctx, s.node.stops, batch)
}

// earlyWAL is the WAL for the components that can append before the public API serves. In a new WAL,
// their message would otherwise get the sequence number 1, which the node's previous WAL has used.
// Verification would then also look for every number up to the one that is chosen afterward.
type earlyWAL struct {
	*wal.Log
	node *Appliance
}

// Append is like wal.Log.Append, but first chooses the sequence number of a new WAL.
func (w earlyWAL) Append(ctx context.Context, m *message.Message) (message.Receipt, error) {
	if err := w.node.initSequence(ctx); err != nil {
		return message.Receipt{}, err
	}
	return w.Log.Append(ctx, m)
}

func (a *Appliance) initSequence(ctx context.Context) error {
	return a.dataDir.InitSequence(ctx, a.store, a.replicator.HasReplicasOfPreviousWAL)
}

// publicHealth implements httpapi.Health. It needs the whole node, because the API's own load is
// part of the node's health.
type publicHealth struct{ node *Appliance }

func (h publicHealth) Readiness() (bool, any) {
	r := h.node.readiness().WithoutDetail()
	return r.Status != admin.StatusUnready, r
}

func (h publicHealth) Pressure() httpapi.PressureLevel {
	if h.node.wal.IsFull() {
		return httpapi.PressureStorageFull
	}
	return h.node.pressure.Level()
}

// adminMonitor implements admin.Monitor.
type adminMonitor struct {
	*monitor.Monitor
	node *Appliance
}

func (m adminMonitor) Status() any                { return m.Monitor.Status() }
func (m adminMonitor) Readiness() admin.Readiness { return m.node.readiness() }

// portal implements httpapi.Portal. It reads the current configuration on every request, so it
// needs no reload step.
type portal struct {
	http.Handler
	settings config.Source
}

func (p portal) PublicURL() string { return p.settings.RunningConfig().HTTP.PublicURL }

func (p portal) EventTypes() (types []httpapi.EventType) {
	for _, t := range p.settings.RunningConfig().Portal.EventTypes {
		eventType := httpapi.EventType{Name: t.Name, Description: t.Description}
		if t.Example != "" {
			eventType.Example = []byte(t.Example)
		}
		types = append(types, eventType)
	}
	return types
}

// apiKeyService adapts the cluster's accounts and API keys to httpapi.KeyService.
type apiKeyService struct {
	*raftstate.AccessControl
	cluster *raftstate.Node
}

// AssignPlan implements httpapi.KeyService. Changing a plan requires a quorum. If this node has no
// quorum and the account already exists, AssignPlan skips the change and returns nil.
func (k apiKeyService) AssignPlan(
	ctx context.Context, name message.AccountName, plan string,
) (err error) {
	id := k.CurrentAccountID(name)
	if _, current := k.AccountAndPlan(string(id)); current == nil || !k.cluster.HasLostQuorum() {
		err = k.AccessControl.AssignPlan(ctx, name, plan)
	}
	if p, ok := problem.FromError(err); ok && p.Code != problem.ClusterFull {
		return problem.New(problem.Invalid, p.Detail, p.Errors...)
	}
	return err
}

// EnsureAccount implements httpapi.KeyService.
func (k apiKeyService) EnsureAccount(
	ctx context.Context, name message.AccountName, plan string,
) error {
	_, err := k.UpdateAccount(ctx, account.UpdateAccount{
		ID:            k.CurrentAccountID(name),
		IfVersion:     "0", // a concurrent request may have created the account on another plan
		FieldChanges:  account.FieldChanges{Plan: &plan},
		WebhookSecret: secret.GenerateSigningSecret(),
	})
	if errors.Is(err, rejection.AlreadyExists) {
		return nil
	}
	return err
}

// waitingSource implements monitor.WaitingSource.
type waitingSource struct{ node *Appliance }

func (s waitingSource) CountWaiting() monitor.Deliveries {
	isSelf := func(m roster.Member) bool { return m.Node == s.node.cfg.NodeID }
	return monitor.SumDeliveries(roster.DeliveryReport{Backlog: s.node.backlogByChannel()},
		slices.DeleteFunc(s.node.cluster.Members.List(), isSelf))
}

func (s waitingSource) SharedWait(channel string, priority message.Priority) time.Duration {
	return max(s.node.delivery.SharedWait(channel, priority),
		s.node.wal.DeliveryBacklogByChannel(priority)[channel].OldestAge)
}

// accountSource implements monitor.AccountSource.
type accountSource struct{ node *Appliance }

func (s accountSource) ListIDs() []message.AccountID { return s.node.cluster.Access.AccountIDs() }

func (s accountSource) Exists(id message.AccountID) bool {
	_, plan := s.node.cluster.Access.AccountAndPlan(string(id))
	return plan != nil
}

func (s accountSource) Period(length time.Duration) monitor.Period {
	return s.node.coverage.Period(length, s.node.cluster.Members.List())
}

func (s accountSource) ListUnhealthyEndpoints() []*endpoint.Endpoint {
	_, unhealthy := s.node.router.Endpoints().CountAndListUnhealthy()
	return unhealthy
}

func (s accountSource) CountOnNode() monitor.NodeAccountCounts {
	backlog := s.node.delivery.StoreBacklogByAccount()
	backlog.WAL = waitingInWAL(s.node.wal.DeliveryBacklogByAccount())
	return monitor.NodeAccountCounts{Backlog: backlog, RateLimited: s.node.api.RateLimitCounts(),
		Accepted: s.node.limiter.CountTraffic()}
}

func (s accountSource) PlanUsage(ctx context.Context, id message.AccountID) monitor.PlanUsage {
	view, _ := s.node.limiter.AccountUsage(ctx, id) // empty if the account has just been deleted
	acct, _ := s.node.cluster.Access.AccountAndPlan(string(id))
	usage := monitor.PlanUsage{Plan: view.Plan, Suspended: acct.Suspended,
		RateLimit: s.node.limiter.ClusterRateLimit(string(id)), WindowSeconds: view.WindowSeconds}
	for _, p := range view.Quotas {
		quota := monitor.QuotaUsage{Period: p.Name, Limit: p.Limit}
		quota.Used, quota.IsPartial = s.node.limiter.QuotaUsed(p)
		usage.Quotas = append(usage.Quotas, quota)
	}
	return usage
}
