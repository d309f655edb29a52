package httpapi

import (
	"sync/atomic"
	"time"

	"forebay/httpapi/body"
	"forebay/httpapi/wire"
)

// API is the public HTTP interface. Server puts it on the network.
type API struct {
	Streams *StreamHub

	cfg            *Config
	limits         atomic.Pointer[Limits] // what Configure changes while requests are served
	responder      *responder
	admission      *admission
	intake         *intake
	rateLimitStats *rateLimitStats
	server         *wire.Server

	// otherBodies is for bodies without messages. Anybody may call a hook, and must not use up the room
	// for messages.
	otherBodies body.Budget
}

func New(cfg Config) (*API, error) {
	m, err := newMetrics(cfg.Registerer)
	if err != nil {
		return nil, err
	}
	a := &API{cfg: &cfg}
	a.rateLimitStats = &rateLimitStats{byAccount: map[string][]RateLimitStat{}}
	a.responder = &responder{limits: &a.limits, metrics: m, logger: cfg.Logger, rateLimitStats: a.rateLimitStats}
	a.admission = newAdmission(a.cfg)
	a.intake = newIntake(a)
	a.Streams = newStreamHub(a.admission)
	mux := newRouter(a.routes(), a.routeHandler)
	a.server = wire.New(wire.Config{
		Handler:            mux,
		LookupFastPath:     mux.lookupFastPath,
		IsExemptFromLimit:  mux.isExemptFromConnLimit,
		NoEventLoop:        cfg.NoEventLoop,
		ShutdownIdleGrace:  shutdownIdleGrace,
		MaxHandlerDuration: maxPreferWait,
		OnReject:           m.countConnectionRejection,
		OnEvict:            m.evictedConns.Inc,
		Logger:             cfg.Logger,
	})
	a.Configure(cfg.Limits)
	return a, nil
}

func (a *API) Server() *wire.Server { return a.server }

// Drain refuses new submissions from now on, with 503 draining. Requests in flight are answered,
// and no longer wait for the database. For the time of grace, batches are still read, so that each
// of their lines is refused by itself. Drain does not block, and may be called again.
func (a *API) Drain(grace time.Duration) {
	a.admission.startDrain()
	time.AfterFunc(grace, a.intake.cancelBatches)
}

// Configure changes the limits without touching a request under way.
func (a *API) Configure(limits Limits) {
	if limits.ConnectionCapacity > 0 {
		limits.MaxConnections = min(limits.MaxConnections, limits.ConnectionCapacity)
	}
	a.limits.Store(&limits)
	a.intake.bodies.SetLimits(int64(limits.MaxBodyBytes), limits.MaxBufferedBytes)
	a.otherBodies.SetLimits(maxHookBytes, max(limits.MaxBufferedBytes/hookMemoryDivisor, 2*maxHookBytes))
	a.server.SetLimits(limits.Limits)
}

func (a *API) Limits() Limits { return *a.limits.Load() }

const (
	maxPreferWait = 30 * time.Second // for Prefer: wait
	// shutdownIdleGrace is how long idle connections are kept when the server shuts down: a request may be
	// on its way.
	shutdownIdleGrace = 250 * time.Millisecond
	// streamWriteTimeout is how long a client may take to read events.
	streamWriteTimeout = 15 * time.Second
	// batchIOTimeout is how long a client may take for the next line of a batch, or to read answers.
	batchIOTimeout = 60 * time.Second
	// After silence without data, the client of a batch seems to wait for answers.
	batchSilenceThreshold = 2 * time.Second
	// keyRecheckInterval is how long a stream may go on after its key was revoked or its account suspended.
	keyRecheckInterval = time.Second
)
