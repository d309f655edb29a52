package outbox

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"

	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	maxConcurrentBatches = 8 // each batch uses one database connection
	// maxBatchRows is the maximum number of rows in one batch. It must be small enough for a
	// request to finish within requestTimeout even under critical pressure, when a node reads only
	// 20 lines per second.
	maxBatchRows = 150

	// Pause before polling again if the last poll processed no rows.
	idlePollDelay = 100 * time.Millisecond
	// urgentPollDelay is the pause before an account whose low-priority rows have to wait is checked
	// again for other rows. Each check costs a transaction, and the wait can last for weeks.
	urgentPollDelay = time.Second
	// delayAfterError is the pause before the next attempt if the database or Forebay could not be
	// reached.
	delayAfterError  = time.Second
	errorLogInterval = 10 * time.Second // minimum time between repeated error log messages

	// maxLockWait is how long this poller waits for an account's lock before it logs an error. If
	// the poller that holds the lock freezes, PostgreSQL normally releases the lock sooner, by
	// ending the idle transaction after transactionTimeout (see beginSQL). That timeout does not
	// apply if the poller froze in the middle of a statement.
	maxLockWait = 2 * transactionTimeout
)

// Config configures a Poller.
type Config struct {
	DatabaseURL string // URL of the PostgreSQL database that has the outbox table
	// RereadDatabaseURL, if set, is called for each new connection, which then logs in with the user
	// and password of the result. A result that is empty or invalid is ignored.
	RereadDatabaseURL func() string

	URL string // base URL of Forebay's public API, without a trailing slash
	TLS *tls.Config
	// Either an API key for one account, or a platform key (valid for many accounts).
	APIKey string
	Logger *slog.Logger

	// Dial opens the connections to the database and to the API. If it is nil, the operating
	// system's network is used.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// Poller moves messages from an outbox table to Forebay. Any number of pollers may share one table.
type Poller struct {
	logger    *slog.Logger
	table     *table
	submitter *submitter

	// Only Run's goroutine uses the following fields.
	urlHasResponded bool // Forebay has responded at Config.URL
	// accounts holds the accounts that had pending rows in the latest round, by name.
	accounts map[string]*accountState
}

// accountState holds the outcome of an account's latest batch.
type accountState struct {
	name string
	// Number of rows that Forebay accepted or that were marked as permanently rejected.
	processedRows int
	pausedUntil   time.Time // the earliest time for the next batch
	err           error     // why the batch failed, or nil
	// lowPausedUntil is the earliest time for the next batch with low-priority rows. A limit rejects
	// these rows while it still has room for the others.
	lowPausedUntil time.Time
	// lockedSince is when the poller first found the account locked by another poller. It is reset
	// to zero as soon as an attempt finds the account unlocked.
	lockedSince time.Time
}

func (a *accountState) pauseLowRows(d time.Duration) {
	now := time.Now()
	a.lowPausedUntil, a.pausedUntil = now.Add(d), now.Add(min(d, urgentPollDelay))
}

// ignoreBriefLockError takes the error of a batch, and returns the error to report. It is
// normal for another poller to hold an account's lock briefly. ignoreBriefLockError therefore
// replaces errAccountLocked with nil until the account has been locked for maxLockWait. Other
// errors are returned unchanged.
func (a *accountState) ignoreBriefLockError(err error) error {
	if !errors.Is(err, errAccountLocked) {
		a.lockedSince = time.Time{}
		return err
	}
	if a.lockedSince.IsZero() {
		a.lockedSince = time.Now()
	}
	if time.Since(a.lockedSince) < maxLockWait {
		return nil
	}
	return fmt.Errorf("%w since %s; if that poller is frozen, end its database session, which "+
		"pg_locks lists with classid = 'forebay_outbox'::regclass",
		err, a.lockedSince.Format(time.RFC3339))
}

// New validates the URLs and returns a Poller. No connection is opened until Run.
func New(cfg Config) (*Poller, error) {
	submitter, err := newSubmitter(cfg)
	if err != nil {
		return nil, err
	}
	table, err := openTable(cfg)
	if err != nil {
		return nil, err
	}
	return &Poller{logger: cfg.Logger, table: table, submitter: submitter}, nil
}

// Close closes the connections. Run must have returned.
func (p *Poller) Close() {
	p.table.close()
	p.submitter.close()
}

// Run polls the outbox until ctx is canceled, and finishes the batches in progress before it
// returns. It keeps retrying while the database or Forebay is down, and returns an error only for a
// problem that an operator must fix.
func (p *Poller) Run(ctx context.Context) error {
	var lastErrorLoggedAt time.Time // when an error was last logged; zero while nothing fails
	for {
		processedRows, err := p.runRound(ctx)
		var delay time.Duration
		switch {
		case ctx.Err() != nil:
			return nil
		case isConfigError(err):
			return err
		case err != nil:
			delay = delayAfterError
		case processedRows == 0:
			delay = idlePollDelay
		}
		for _, account := range p.accounts {
			err = cmp.Or(err, account.err)
		}
		switch {
		case err != nil && time.Since(lastErrorLoggedAt) > errorLogInterval:
			p.logger.Error("cannot submit outbox rows; will keep retrying", "err", err)
			lastErrorLoggedAt = time.Now()
		case err == nil && !lastErrorLoggedAt.IsZero():
			p.logger.Info("submitting outbox rows again")
			lastErrorLoggedAt = time.Time{}
		}
		if retry.Sleep(ctx, delay) != nil {
			return nil
		}
	}
}

// runRound processes one batch for each account that has pending rows and is not paused. It returns
// the number of rows that were accepted or marked as permanently failed. If a batch fails, runRound
// records the error in the account's state. It returns such an error only if it is a configError.
func (p *Poller) runRound(ctx context.Context) (processedRows int, err error) {
	names, err := p.table.listPendingAccounts(ctx)
	if err != nil {
		return 0, err
	}

	if !p.urlHasResponded {
		if err := p.submitter.checkURL(ctx); err != nil {
			return 0, err
		}
		p.urlHasResponded = true
	}

	for chunk := range slices.Chunk(p.selectReadyAccounts(names), maxConcurrentBatches) {
		var wg sync.WaitGroup
		for _, account := range chunk {
			wg.Go(func() { p.processBatch(context.WithoutCancel(ctx), account) })
		}
		wg.Wait()

		allFailed := true
		for _, account := range chunk {
			if isConfigError(account.err) {
				return processedRows, account.err
			}
			processedRows += account.processedRows
			allFailed = allFailed && account.err != nil
		}
		// If every account in this chunk failed, assume an outage and skip the remaining accounts
		// in this round.
		if allFailed || ctx.Err() != nil {
			break
		}
	}

	return processedRows, nil
}

// selectReadyAccounts updates p.accounts to hold exactly the accounts in names, and returns the
// accounts that are not paused. The result is shuffled, because a polling round may end before it
// has processed every account. With a fixed order, the same accounts would be skipped each time.
func (p *Poller) selectReadyAccounts(names []string) (ready []*accountState) {
	accounts := make(map[string]*accountState, len(names))
	for _, name := range names {
		account := cmp.Or(p.accounts[name], &accountState{name: name})
		accounts[name] = account
		if !time.Now().Before(account.pausedUntil) {
			ready = append(ready, account)
		}
	}
	p.accounts = accounts
	rand.Shuffle(len(ready), func(i, j int) { ready[i], ready[j] = ready[j], ready[i] })
	return ready
}

// processBatch submits an account's next rows, records the results in the table, and updates the
// account's state. If a request fails, the results of the preceding requests are still committed.
func (p *Poller) processBatch(ctx context.Context, account *accountState) {
	var changes rowChanges
	var submitErr error
	submit := func(ctx context.Context, rows []row) rowChanges {
		changes, submitErr = p.submitRows(ctx, account, rows)
		return changes
	}

	lowest := message.Low
	if time.Now().Before(account.lowPausedUntil) {
		lowest = message.Normal
	}
	err := account.ignoreBriefLockError(p.table.withLockedRows(ctx, account.name, lowest, submit))
	if err != nil {
		changes = rowChanges{} // the transaction failed, so treat its row changes as rolled back
	}

	for id := range changes.problemByID {
		p.logger.Warn("outbox row is rejected or expired; its problem column has the reason",
			"id", id, "account", account.name)
	}

	account.processedRows, account.err = changes.count(), cmp.Or(err, submitErr)
	if account.err == nil {
		return
	}
	account.pausedUntil = time.Now().Add(delayAfterError)
	if account.name != "" {
		account.err = fmt.Errorf("account %q: %w", account.name, account.err)
	}
}

// submitRows submits an account's rows to Forebay, and returns the changes to make in the table.
// The changes are valid even if the error is not nil. After a temporary rejection, submitRows
// pauses the account, or only its low-priority rows if the rejected row is one of them.
func (p *Poller) submitRows(
	ctx context.Context, account *accountState, rows []row,
) (rowChanges, error) {
	changes := rowChanges{problemByID: map[string]string{}}
	if len(rows) == 0 && time.Now().Before(account.lowPausedUntil) {
		account.pauseLowRows(time.Until(account.lowPausedUntil))
	}

	_, isValidName := message.ParseAccountName(account.name)
	var submissions []submission
	var priorities []message.Priority // of the submissions
	for _, r := range rows {
		text, err := r.messageWithRemainingTTL()
		switch {
		case err != nil:
			changes.problemByID[r.ID] = err.Error()
		case !isValidName && account.name != "":
			// Reject the row here instead of letting the server reject it. The account name is sent
			// in an HTTP header, and an invalid name may contain characters that a header cannot
			// carry.
			changes.problemByID[r.ID] = "The account " + message.AccountNameRuleText + ". (invalid)"
		default:
			submissions = append(submissions, submission{idempotencyKey: r.ID, message: text})
			priorities = append(priorities, r.Priority)
		}
	}

	results, err := p.submitter.submit(ctx, account.name, submissions)
	for i, rejection := range results {
		switch id := submissions[i].idempotencyKey; {
		case rejection == nil:
			changes.acceptedIDs = append(changes.acceptedIDs, id)
		case isPermanentRejection(rejection):
			changes.problemByID[id] = rejection.Error()
		default:
			if priorities[i] == message.Low {
				account.pauseLowRows(retryDelay(rejection))
			} else {
				account.pausedUntil = time.Now().Add(retryDelay(rejection))
			}
			p.logger.Info("pausing an account's outbox rows after a temporary rejection",
				"account", account.name, "code", rejection.Code,
				"retry_after", retryDelay(rejection))
		}
	}

	return changes, err
}
