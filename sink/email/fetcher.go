package email

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"forebay/raftstate/fairshare"
	"forebay/sink"
	"forebay/wal/message"
)

// A file of an attachment is in memory from when it is fetched until its mail was sent.
const (
	// maxAttachmentBytes is how many bytes a mail may fetch: most relays and mailboxes accept 10 to 25 MB,
	// and a quarter of that is encoding.
	maxAttachmentBytes = 15 << 20
	smallMailBytes     = 512 << 10 // bytes of a mail that needs no room among the large ones
	maxFetchJobs       = 32        // mails whose files are fetched, or wait to be sent
	maxLargeFetchJobs  = 2         // of these, those with more than smallMailBytes bytes

	fetchTimeout    = 20 * time.Second       // for all files of a mail, and again if they are not small
	inlineFetchWait = 300 * time.Millisecond // how long a mail waits for its files in its place
	unclaimedJobTTL = 10 * time.Second       // how long files wait for their mail, which comes each second
	retrySpacing    = 50 * time.Millisecond
)

// attachmentFetcher fetches the files of mails that have them at an address. A server may be slow, on purpose
// or not. So they are fetched in the background: a mail gives its place on the channel back if its
// files do not come soon, and the dispatcher tries it again. What fetching needs is shared by
// account.
type attachmentFetcher struct {
	fetch      func(ctx context.Context, url string, maxBytes int64) ([]byte, error)
	slots      fairshare.Pool
	largeSlots fairshare.Pool
	ctx        context.Context // until the channel is closed
	cancel     context.CancelFunc
	wg         sync.WaitGroup

	mu                 sync.Mutex // guards what follows
	jobs               map[message.ID]*fetchJob
	nextRetryByAccount map[string]time.Time // when the last mail comes again, of accounts without a free place
}

// fetchJob fetches the files of a mail.
type fetchJob struct {
	account        string
	startedAt      time.Time
	cancel         context.CancelFunc
	holdsLargeSlot bool          // it has one of the places for large mails
	claimed        chan struct{} // closed when somebody has come for the files
	done           chan struct{} // closed when what follows is known
	attachments    []message.Attachment
	err            error
}

func newAttachmentFetcher(fetch func(context.Context, string, int64) ([]byte, error)) *attachmentFetcher {
	f := &attachmentFetcher{fetch: fetch, jobs: map[message.ID]*fetchJob{}, nextRetryByAccount: map[string]time.Time{}}
	f.slots.SetSize(maxFetchJobs)
	f.largeSlots.SetSize(maxLargeFetchJobs)
	f.ctx, f.cancel = context.WithCancel(context.Background())
	return f
}

// close ends the fetching. An attempt may be under way: it gets no files any more.
func (f *attachmentFetcher) close() {
	f.mu.Lock()
	f.cancel()
	f.mu.Unlock()
	f.wg.Wait()
}

// resolveAttachments returns a message with the files of its attachments. Call release when it was sent. The error
// is the outcome of the attempt; it is OutcomeNotAttempted while the files are being fetched.
func (f *attachmentFetcher) resolveAttachments(ctx context.Context, r message.Record) (
	_ message.Record, release func(), err error) {
	release = func() {}
	isRemote := func(a message.Attachment) bool { return a.URL != "" }
	if r.Parts == nil || !slices.ContainsFunc(r.Parts.Attachments, isRemote) {
		return r, release, nil
	}
	j := f.jobOf(r.ID)
	if j == nil {
		waitCtx, cancel := context.WithTimeout(ctx, inlineFetchWait)
		defer cancel()
		if f.slots.Used() == maxFetchJobs {
			f.preemptFor(r.Account)
		}
		if f.slots.Acquire(waitCtx, r.Account, 1) != nil {
			return r, release, notReadyError("Other files are being fetched.", f.nextRetryDelay(r.Account))
		}
		if j = f.startJob(&r); j == nil {
			return r, release, notReadyError("The channel is closing.", 0)
		}
		select {
		case <-j.done:
		case <-waitCtx.Done():
		}
	}
	select {
	case <-j.done:
	default:
		return r, release, notReadyError("Its files are being fetched.", 0)
	}
	if !f.claimJob(r.ID, j) {
		return r, release, notReadyError("Its files must be fetched again.", 0)
	}
	release = func() { f.releaseSlots(j) }
	if j.err != nil {
		return r, release, j.err
	}
	parts := *r.Parts
	parts.Attachments = j.attachments
	r.Parts = &parts
	return r, release, nil
}

func notReadyError(text string, retryAfter time.Duration) error {
	classification := sink.Classification{Outcome: sink.OutcomeNotAttempted, Code: "attachment_unavailable", Text: text}
	return classification.Err("", retryAfter, nil)
}

// nextRetryDelay returns when a mail may ask for a place again. Each of an account's mails gets a time of its
// own: otherwise all of them would ask every second.
func (f *attachmentFetcher) nextRetryDelay(account string) time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(f.nextRetryByAccount, func(_ string, retryAt time.Time) bool { return retryAt.Before(now) })
	next := f.nextRetryByAccount[account]
	if next.IsZero() {
		next = now
	}
	f.nextRetryByAccount[account] = next.Add(retrySpacing)
	return next.Sub(now)
}

// preemptFor gives up the oldest of the fetches of the account with most of them, for an account that
// has none. Otherwise those who came first could have all places for as long as their servers are
// slow.
func (f *attachmentFetcher) preemptFor(account string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	count, oldest := map[string]int{}, map[string]*fetchJob{}
	for _, j := range f.jobs {
		count[j.account]++
		if o := oldest[j.account]; o == nil || j.startedAt.Before(o.startedAt) {
			oldest[j.account] = j
		}
	}
	busiest := ""
	for other := range count {
		if count[other] > count[busiest] {
			busiest = other
		}
	}
	if count[account] == 0 && count[busiest] > 1 {
		oldest[busiest].cancel()
	}
}

func (f *attachmentFetcher) jobOf(id message.ID) *fetchJob {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.jobs[id]
}

// startJob fetches the files of a message, whose account has a place for that. After close it returns
// nil.
func (f *attachmentFetcher) startJob(r *message.Record) *fetchJob {
	jobCtx, cancel := context.WithCancel(f.ctx)
	id, j := r.ID, &fetchJob{account: r.Account, startedAt: time.Now(), cancel: cancel,
		attachments: slices.Clone(r.Parts.Attachments),
		claimed:     make(chan struct{}), done: make(chan struct{})}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ctx.Err() != nil || f.jobs[id] != nil {
		cancel()
		f.slots.Release(r.Account, 1)
		return f.jobs[id]
	}
	f.jobs[id] = j
	f.wg.Go(func() {
		defer cancel()
		j.err = f.fetchAll(jobCtx, j)
		close(j.done)
		select {
		case <-j.claimed:
			return
		case <-jobCtx.Done(): // also if it was given up
		case <-time.After(unclaimedJobTTL):
		}
		if f.claimJob(id, j) { // nobody has come
			f.releaseSlots(j)
		}
	})
	return j
}

// claimJob removes a job, so that its files are the caller's. It returns false if another has them.
func (f *attachmentFetcher) claimJob(id message.ID, j *fetchJob) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.jobs[id] != j {
		return false
	}
	delete(f.jobs, id)
	close(j.claimed)
	return true
}

func (f *attachmentFetcher) releaseSlots(j *fetchJob) {
	if j.holdsLargeSlot {
		f.largeSlots.Release(j.account, 1)
	}
	f.slots.Release(j.account, 1)
}

// fetchAll fetches the files of a mail. If they turn out to be large, it waits for room, and fetches
// them again.
func (f *attachmentFetcher) fetchAll(jobCtx context.Context, j *fetchJob) error {
	err := f.fetchUpTo(jobCtx, j, smallMailBytes)
	if !errors.Is(err, sink.ErrFileTooLarge) {
		return err
	}
	ctx, cancel := context.WithTimeout(jobCtx, fetchTimeout)
	defer cancel()
	if f.largeSlots.Acquire(ctx, j.account, 1) != nil {
		return notReadyError("Other large files are being fetched.", 0)
	}
	j.holdsLargeSlot = true
	return f.fetchUpTo(jobCtx, j, maxAttachmentBytes)
}

func (f *attachmentFetcher) fetchUpTo(jobCtx context.Context, j *fetchJob, remainingBytes int64) (err error) {
	ctx, cancel := context.WithTimeout(jobCtx, fetchTimeout)
	defer cancel()
	for i := range j.attachments {
		if a := &j.attachments[i]; a.URL != "" {
			a.Content, err = f.fetch(ctx, a.URL, remainingBytes)
			if jobCtx.Err() != nil {
				return notReadyError("Its files must be fetched again.", 0)
			}
			if err != nil {
				return err
			}
			remainingBytes -= int64(len(a.Content))
		}
	}
	return nil
}
