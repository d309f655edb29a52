package outbox

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/sink/retry"
)

const (
	turnsAtOnce = 8 // each has a connection to the database
	rowsPerTurn = 50

	postingTime    = time.Second // after this, a turn begins no further request
	requestTimeout = 10 * time.Second
	turnTimeout    = 30 * time.Second

	idlePause   = 100 * time.Millisecond // after a round that has found nothing to do
	failedPause = time.Second            // after one that has not reached database or appliance
	remindEvery = time.Minute            // how often the log repeats that
)

// Config says from where to where a Relay moves messages.
type Config struct {
	DatabaseURL string // of the application's PostgreSQL
	URL         string // of the public API, without a slash at its end
	TLS         *tls.Config
	Key         string // an account's API key, or a platform's
	Logger      *slog.Logger

	// Dial opens the connections to the database and to the API. If it is nil, the operating
	// system's network is used.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// Relay moves messages from an outbox to an appliance. Any number of them may share an outbox.
type Relay struct {
	cfg    Config
	pool   *pgxpool.Pool
	client *http.Client
	held   map[string]time.Time // until when accounts get no turn; only Run's goroutine uses it
}

// New checks the URLs. It does not connect: Run does.
func New(cfg Config) (*Relay, error) {
	api, err := url.Parse(cfg.URL)
	if err != nil || api.Host == "" || api.Scheme != "http" && api.Scheme != "https" {
		return nil, errors.New("the appliance's URL should look like https://HOST:8080")
	}
	pool, err := openPool(cfg.DatabaseURL, cfg.Dial)
	if err != nil {
		return nil, err
	}
	client := &http.Client{
		Timeout: requestTimeout,
		CheckRedirect: func(*http.Request, []*http.Request) error {
			return http.ErrUseLastResponse // the key is for this URL only
		},
		Transport: &http.Transport{
			DialContext:           cfg.Dial,
			TLSClientConfig:       cfg.TLS,
			MaxIdleConnsPerHost:   turnsAtOnce,
			ExpectContinueTimeout: requestTimeout / 2,
		},
	}
	return &Relay{cfg: cfg, pool: pool, client: client, held: map[string]time.Time{}}, nil
}

// Close closes the connections. Run must have returned.
func (r *Relay) Close() {
	r.pool.Close()
	r.client.CloseIdleConnections()
}

// Run relays until ctx ends, and finishes the turns that have begun. It waits for a database or an
// appliance that is down. It returns an error only if an operator has to correct something.
func (r *Relay) Run(ctx context.Context) error {
	var complained time.Time // zero while all is well
	for {
		done, err := r.round(ctx)
		if ctx.Err() != nil {
			return nil
		}
		if errors.Is(err, errKey) {
			return err
		}
		if advice := misconfigured(err); advice != nil {
			return advice
		}
		var pause time.Duration
		switch {
		case err != nil:
			pause = failedPause
			if time.Since(complained) > remindEvery {
				r.cfg.Logger.Error("Rows wait in the outbox. The relay keeps trying.", "err", err)
				complained = time.Now()
			}
		case done == 0:
			pause = idlePause
		case !complained.IsZero():
			r.cfg.Logger.Info("Rows are relayed again.")
			complained = time.Time{}
		}
		if retry.Wait(ctx, pause) != nil {
			return nil
		}
	}
}

// turn is an account's part of a round, and what has come of it.
type turn struct {
	account   string
	done      int       // rows that wait no more
	heldUntil time.Time // zero unless the account was refused for now
	err       error
}

// round gives a turn to each account that has rows and is not held, until one of them fails. It
// returns how many rows wait no more.
func (r *Relay) round(ctx context.Context) (done int, err error) {
	accounts, err := waitingAccounts(ctx, r.pool)
	if err != nil {
		return 0, fmt.Errorf("read the outbox: %w", err)
	}
	now := time.Now()
	maps.DeleteFunc(r.held, func(_ string, until time.Time) bool { return until.Before(now) })
	var turns []*turn
	for _, account := range accounts {
		if _, held := r.held[account]; !held {
			turns = append(turns, &turn{account: account})
		}
	}
	// If one account's turn always failed, those behind it in a fixed order would never get theirs.
	rand.Shuffle(len(turns), func(i, j int) { turns[i], turns[j] = turns[j], turns[i] })
	for together := range slices.Chunk(turns, turnsAtOnce) {
		var running sync.WaitGroup
		for _, t := range together {
			running.Go(func() { t.err = r.runTurn(context.WithoutCancel(ctx), t) })
		}
		running.Wait()
		for _, t := range together {
			done += t.done
			err = cmp.Or(err, t.err)
			if !t.heldUntil.IsZero() {
				r.held[t.account] = t.heldUntil
			}
		}
		if err != nil || ctx.Err() != nil {
			break
		}
	}
	return done, err
}

// runTurn relays some rows of an account. If a request fails, the rows before it still count.
func (r *Relay) runTurn(ctx context.Context, t *turn) error {
	ctx, cancel := context.WithTimeout(ctx, turnTimeout)
	defer cancel()
	var unanswered error
	err := pgx.BeginTxFunc(ctx, r.pool, pgx.TxOptions{BeginQuery: beginSQL}, func(tx pgx.Tx) error {
		rows, err := lockRows(ctx, tx, t.account)
		if err != nil {
			return err
		}
		var changes pgx.Batch
		unanswered = r.postRows(ctx, t, rows, &changes)
		return tx.SendBatch(ctx, &changes).Close()
	})
	if err != nil {
		return fmt.Errorf("work on the outbox: %w", err)
	}
	return unanswered
}

// postRows posts rows until one has to wait, and notes in changes what becomes of them.
func (r *Relay) postRows(ctx context.Context, t *turn, rows []row, changes *pgx.Batch) error {
	began := time.Now()
	for _, m := range rows {
		refusal, err := r.post(ctx, t.account, m)
		switch {
		case err != nil:
			return err
		case refusal == nil:
			changes.Queue(deleteSQL, m.ID)
		case isFinal(refusal):
			changes.Queue(problemSQL, m.ID, storable(refusal.Error()))
			r.cfg.Logger.Warn("A row is refused for good. Its column problem says why.",
				"id", m.ID, "account", t.account, "code", refusal.Code)
		default:
			t.heldUntil = time.Now().Add(refusal.RetryAfter)
			r.cfg.Logger.Info("The rows of an account wait.",
				"account", t.account, "code", refusal.Code, "retry_after", refusal.RetryAfter)
			return nil
		}
		t.done++
		if time.Since(began) > postingTime {
			break
		}
	}
	return nil
}
