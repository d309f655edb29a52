package alerting

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance/config"
	"forebay/appliance/internal/delivery"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/appliancetest"
	"forebay/httpapi/admin"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/roster"
	"forebay/raftstate/secret"
	"forebay/sink"
	"forebay/wal/message"
)

const nodeID = 1

// node holds what outlasts a restart of the simulated node.
type node struct {
	config  config.Config
	network sink.Network
	cluster *raftstate.Node
	store   *memoryStore
}

func must(t *testing.T, action string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", action, err)
	}
}

// runServices starts the services, and returns a function that stops them. They start at different
// instants, or their timers would fire together, in an order that no seed decides.
func runServices(t *testing.T, services ...func(context.Context) error) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	for _, run := range services {
		running.Go(func() {
			if err := run(ctx); err != nil {
				t.Error(err)
			}
		})
		time.Sleep(time.Microsecond)
	}
	return func() {
		cancel()
		running.Wait()
	}
}

// newNode prepares a node that has the default settings, except for those in settingsYAML.
func newNode(t *testing.T, settingsYAML string, accounts []string, network sink.Network) *node {
	cfg, _, err := appliancetest.NewConfigFile(t, settingsYAML).Files().Load()
	must(t, "load the configuration", err)
	cfg = cfg.WithDerivedFields()
	cfg.Delivery.Slots, cfg.Delivery.CacheBytes = 4096, 64<<20 // on any machine
	return &node{config: cfg, network: network, cluster: newClusterState(t, cfg, accounts),
		store: newMemoryStore()}
}

// newClusterState returns a state with the given accounts. Raft has stopped by then, because
// deliveries to URLs and shared providers only read the state, and its timers are expensive.
func newClusterState(t *testing.T, cfg config.Config, accounts []string) *raftstate.Node {
	raftConfig := cfg.RaftConfig()
	raftConfig.OnFatal = func(err error) { t.Error(err) }
	cluster, err := raftstate.Open(raftConfig)
	must(t, "open the cluster's state", err)
	stop := runServices(t, cluster.Run)
	err = cluster.WaitReady(t.Context())
	for i := 0; i < len(accounts) && err == nil; i++ {
		_, err = cluster.Access.UpdateAccount(t.Context(), account.UpdateAccount{
			ID:            message.AccountID(accounts[i]),
			FieldChanges:  account.FieldChanges{Plan: new("development")},
			WebhookSecret: secret.GenerateSigningSecret(),
		})
	}
	stop()
	must(t, "create the accounts", errors.Join(err, cluster.Close()))
	cluster.Breakers = breaker.New(breaker.Config{Node: nodeID, Settings: cfg.CircuitBreaker,
		Members: func() []uint16 { return []uint16{nodeID} }, Logger: slog.New(slog.DiscardHandler)})
	return cluster
}

// RunningConfig implements config.Source.
func (n *node) RunningConfig() config.Config { return n.config }

// process connects a node's channels, dispatcher, detectors and monitor as package appliance does.
// It implements sink.StoreListener.
type process struct {
	sink.DeliveryListener // the dispatcher

	router   *delivery.Router
	delivery *delivery.Service
	stop     func()
}

// noStops is an empty journal.
type noStops struct{}

func (noStops) LastStopOf(*message.Record) uint64      { return 0 }
func (noStops) AwaitLifts(context.Context) error       { return nil }
func (noStops) AreReportsWaiting(context.Context) bool { return false }
func (noStops) IsBeingCanceled(*message.Record) bool   { return false }
func (noStops) BeforeAttempt(_ context.Context, r *message.Record) (message.State, error) {
	return r.State, nil
}

func (n *node) start(t *testing.T, pager monitor.Sender, seed uint64) *process {
	logger, registry := slog.New(slog.DiscardHandler), prometheus.NewRegistry()
	p := &process{}
	p.router = delivery.NewRouter(delivery.RouterConfig{Node: nodeID, Network: n.network,
		Cluster: n.cluster, Settings: n, Pauses: n.cluster.Conflicts, Logger: logger})
	p.delivery = delivery.New(delivery.Config{Node: nodeID, Router: p.router, Cluster: n.cluster,
		Store: n.store, Settings: n, NodeCount: func() int { return 1 }, Seed: seed,
		Stops: noStops{}, Logger: logger, Registerer: registry})
	p.DeliveryListener = p.delivery.Dispatcher
	n.store.setHooks(&sink.StoreHooks{Router: p.router, Listener: p})
	alerts := monitor.New(monitor.Config{CollectStatus: p.collectStatus, Settings: n,
		Sender: pager, Seed: seed, Logger: logger, Registerer: registry})
	checkProviders := func(ctx context.Context) error {
		return p.delivery.Health.Run(ctx, &admin.NodeRPC{LocalID: nodeID, Peers: noPeers{}})
	}
	stop := runServices(t,
		p.delivery.Dispatcher.Run, p.delivery.PollBacklog, checkProviders, alerts.Run)
	p.stop = func() {
		stop()
		must(t, "close the channels", p.router.Close())
	}
	return p
}

// collectStatus describes a node on which only deliveries can go wrong.
func (p *process) collectStatus(window *monitor.SampleWindow) monitor.Status {
	// A sample every second would take most of a run's CPU time. The debouncers allow five seconds.
	defer time.Sleep(4 * time.Second)
	s := monitor.Status{Node: nodeID, Channels: p.delivery.ChannelStatuses(window.Rate)}
	s.Store.Up, s.Raft.Leader = true, nodeID
	s.AddBreakers(p.delivery.NotableBreakers(), p.delivery)
	s.Webhooks.Receivers, _ = p.delivery.ReceiverStatus()
	return s
}

func (p *process) OnStatusChange([]*message.Record) { p.delivery.NotifyBacklogChanged() }
func (p *process) WakeQueueOwner(uint16)            { p.OnDeliveriesDue(0) }
func (p *process) OnMessageFinal(*message.Record)   {}

func (p *process) OnDeliveryOutcomes(changes []sink.OutcomeChange) {
	p.delivery.RecordExpiredWebhooks(changes)
}

func (p *process) OnArrivalChanges(changes []sink.ArrivalChange) {
	p.delivery.Health.Record(changes)
}

type noPeers struct{ admin.Peers }

func (noPeers) Members() []roster.Member { return nil }
