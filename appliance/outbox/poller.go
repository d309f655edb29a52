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
	maxConcurrentBatches = 8 // each has a connection to the database
	maxBatchRows         = 50

	batchTimeBudget = time.Second // after this, a turn begins no further request
	requestTimeout  = 10 * time.Second
	batchTimeout    = 30 * time.Second

	idleDelay        = 100 * time.Millisecond // after a round that has found nothing to do
	errorDelay       = time.Second            // after one that has not reached database or appliance
	errorLogInterval = time.Minute            // how often the log repeats that
)

// Config says from where to where a Relay moves messages.
type Config struct {
	DatabaseURL string // of the application's PostgreSQL
	URL         string // of the public API, without a slash at its end
	TLS         *tls.Config
	APIKey      string // an account's API key, or a platform's
	Logger      *slog.Logger

	// Dial opens the connections to the database and to the API. If it is nil, the operating
	// system's network is used.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// Poller moves messages from an outbox to an appliance. Any number of them may share an outbox.
type Poller struct {
	cfg         Config
	pool        *pgxpool.Pool
	client      *http.Client
	pausedUntil map[string]time.Time // until when accounts get no turn; only Run's goroutine uses it
}

// New checks the URLs. It does not connect: Run does.
func New(cfg Config) (*Poller, error) {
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
			MaxIdleConnsPerHost:   maxConcurrentBatches,
			ExpectContinueTimeout: requestTimeout / 2,
		},
	}
	return &Poller{cfg: cfg, pool: pool, client: client, pausedUntil: map[string]time.Time{}}, nil
}

// Close closes the connections. Run must have returned.
func (p *Poller) Close() {
	p.pool.Close()
	p.client.CloseIdleConnections()
}

// Run relays until ctx ends, and finishes the turns that have begun. It waits for a database or an
// appliance that is down. It returns an error only if an operator has to correct something.
func (p *Poller) Run(ctx context.Context) error {
	var lastErrorLog time.Time // zero while all is well
	for {
		processed, err := p.runRound(ctx)
		if ctx.Err() != nil {
			return nil
		}
		if errors.Is(err, errInvalidAPIKey) {
			return err
		}
		if configErr := asConfigError(err); configErr != nil {
			return configErr
		}
		var delay time.Duration
		switch {
		case err != nil:
			delay = errorDelay
			if time.Since(lastErrorLog) > errorLogInterval {
				p.cfg.Logger.Error("Rows wait in the outbox. The relay keeps trying.", "err", err)
				lastErrorLog = time.Now()
			}
		case processed == 0:
			delay = idleDelay
		case !lastErrorLog.IsZero():
			p.cfg.Logger.Info("Rows are relayed again.")
			lastErrorLog = time.Time{}
		}
		if retry.Wait(ctx, delay) != nil {
			return nil
		}
	}
}

// accountBatch is an account's part of a round, and what has come of it.
type accountBatch struct {
	account     string
	processed   int       // rows that wait no more
	pausedUntil time.Time // zero unless the account was refused for now
	err         error
}

// runRound gives a turn to each account that has rows and is not held, until one of them fails. It
// returns how many rows wait no more.
func (p *Poller) runRound(ctx context.Context) (processed int, err error) {
	accounts, err := pendingAccounts(ctx, p.pool)
	if err != nil {
		return 0, fmt.Errorf("read the outbox: %w", err)
	}
	now := time.Now()
	maps.DeleteFunc(p.pausedUntil, func(_ string, until time.Time) bool { return until.Before(now) })
	var batches []*accountBatch
	for _, account := range accounts {
		if _, paused := p.pausedUntil[account]; !paused {
			batches = append(batches, &accountBatch{account: account})
		}
	}
	// If one account's turn always failed, those behind it in a fixed order would never get theirs.
	rand.Shuffle(len(batches), func(i, j int) { batches[i], batches[j] = batches[j], batches[i] })
	for chunk := range slices.Chunk(batches, maxConcurrentBatches) {
		var wg sync.WaitGroup
		for _, batch := range chunk {
			wg.Go(func() { batch.err = p.processBatch(context.WithoutCancel(ctx), batch) })
		}
		wg.Wait()
		for _, batch := range chunk {
			processed += batch.processed
			err = cmp.Or(err, batch.err)
			if !batch.pausedUntil.IsZero() {
				p.pausedUntil[batch.account] = batch.pausedUntil
			}
		}
		if err != nil || ctx.Err() != nil {
			break
		}
	}
	return processed, err
}

// processBatch relays some rows of an account. If a request fails, the rows before it still count.
func (p *Poller) processBatch(ctx context.Context, batch *accountBatch) error {
	ctx, cancel := context.WithTimeout(ctx, batchTimeout)
	defer cancel()
	var postErr error
	err := pgx.BeginTxFunc(ctx, p.pool, pgx.TxOptions{BeginQuery: beginSQL}, func(tx pgx.Tx) error {
		rows, err := lockRows(ctx, tx, batch.account)
		if err != nil {
			return err
		}
		var changes pgx.Batch
		postErr = p.postRows(ctx, batch, rows, &changes)
		return tx.SendBatch(ctx, &changes).Close()
	})
	if err != nil {
		return fmt.Errorf("work on the outbox: %w", err)
	}
	return postErr
}

// postRows posts rows until one has to wait, and notes in changes what becomes of them.
func (p *Poller) postRows(ctx context.Context, batch *accountBatch, rows []row, changes *pgx.Batch) error {
	start := time.Now()
	for _, pending := range rows {
		rejection, err := p.postRow(ctx, batch.account, pending)
		switch {
		case err != nil:
			return err
		case rejection == nil:
			changes.Queue(deleteRowSQL, pending.ID)
		case isPermanentRejection(rejection):
			changes.Queue(markRejectedSQL, pending.ID, toPrintableASCII(rejection.Error()))
			p.cfg.Logger.Warn("A row is refused for good. Its column problem says why.",
				"id", pending.ID, "account", batch.account, "code", rejection.Code)
		default:
			batch.pausedUntil = time.Now().Add(rejection.RetryAfter)
			p.cfg.Logger.Info("The rows of an account wait.",
				"account", batch.account, "code", rejection.Code, "retry_after", rejection.RetryAfter)
			return nil
		}
		batch.processed++
		if time.Since(start) > batchTimeBudget {
			break
		}
	}
	return nil
}
