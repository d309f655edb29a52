package httpapi

import (
	"sync/atomic"
	"time"

	"forebay/httpapi/body"
	"forebay/httpapi/wire"
)

// API is the public HTTP interface. Server puts it on the network.
type API struct {
	Feeds *Feeds

	cfg       *Config
	inForce   atomic.Pointer[Limits] // what Configure changes while requests are served
	adapter   *adapter
	admission *admission
	intake    *intake
	limited   *limitedCounts
	server    *wire.Server

	// others is for bodies without messages. Anybody may call a hook, and must not use up the room
	// for messages.
	others body.Budget
}

func New(cfg Config) (*API, error) {
	m, err := newMetrics(cfg.Registerer)
	if err != nil {
		return nil, err
	}
	a := &API{cfg: &cfg}
	a.limited = &limitedCounts{all: map[string][]Limited{}}
	a.adapter = &adapter{inForce: &a.inForce, metrics: m, logger: cfg.Logger, limited: a.limited}
	a.admission = newAdmission(a.cfg)
	a.intake = newIntake(a)
	a.Feeds = newFeeds(a.admission)
	find := newRouter(a.routes(), a.serve)
	a.server = wire.New(wire.Config{
		Handler:            find,
		LookupFastPath:     find.servesPlain,
		IsExemptFromLimit:  find.servesAlways,
		NoEventLoop:        cfg.NoEventLoop,
		ShutdownIdleGrace:  idleGrace,
		MaxHandlerDuration: maxWait,
		OnReject:           m.refuseConnection,
		OnEvict:            m.madeRoom.Inc,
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
	a.admission.drain()
	time.AfterFunc(grace, a.intake.endBatches)
}

// Configure changes the limits without touching a request under way.
func (a *API) Configure(l Limits) {
	if l.Room > 0 {
		l.MaxConnections = min(l.MaxConnections, l.Room)
	}
	a.inForce.Store(&l)
	a.intake.bodies.SetLimits(int64(l.MaxBodyBytes), l.MaxBuffered)
	a.others.SetLimits(maxHookBytes, max(l.MaxBuffered/hookShare, 2*maxHookBytes))
	a.server.SetLimits(l.Limits)
}

func (a *API) Limits() Limits { return *a.inForce.Load() }

const (
	maxWait = 30 * time.Second // for Prefer: wait
	// idleGrace is how long idle connections are kept when the server shuts down: a request may be
	// on its way.
	idleGrace = 250 * time.Millisecond
	// writeMargin is how long a client may take to read events.
	writeMargin = 15 * time.Second
	// streamTimeout is how long a client may take for the next line of a batch, or to read answers.
	streamTimeout = 60 * time.Second
	// After silence without data, the client of a batch seems to wait for answers.
	silence = 2 * time.Second
	// keyRecheck is how long a stream may go on after its key was revoked or its account suspended.
	keyRecheck = time.Second
)
