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
	"forebay/sink/outbound"
	"forebay/wal/message"
)

// A downloaded attachment stays in memory until its email has been sent. These limits bound that
// memory.
const (
	// maxAttachmentBytes limits the total download size for one email. Most relays and mailboxes
	// accept emails of 10 to 25 MB, and base64 encoding makes attachments a third larger.
	maxAttachmentBytes = 15 << 20
	// Fetch jobs above this size count toward maxLargeFetchJobs.
	largeFetchThresholdBytes = 512 << 10
	// maxFetchJobs limits the number of emails whose attachments are being downloaded or are
	// waiting to be sent.
	maxFetchJobs      = 32
	maxLargeFetchJobs = 2 // how many fetch jobs may exceed largeFetchThresholdBytes

	// fetchTimeout limits the time to download all attachments of an email. If the attachments turn
	// out to exceed largeFetchThresholdBytes, they are downloaded again with a higher size limit,
	// and the timeout starts over.
	fetchTimeout = 20 * time.Second
	// attachmentWaitTimeout is how long a delivery attempt waits for an email's attachments to
	// download. After that the attempt returns, so that the dispatcher can send other emails.
	attachmentWaitTimeout = 300 * time.Millisecond
	// unclaimedFetchJobTTL is how long downloaded attachments are kept until a delivery attempt
	// picks them up. An email that is waiting for its attachments is normally attempted once per
	// second.
	unclaimedFetchJobTTL = 10 * time.Second
	// fetchRetryStaggerInterval staggers the retries of emails that could not get an attachment
	// download slot. One account's emails are retried this far apart.
	fetchRetryStaggerInterval = 50 * time.Millisecond
)

// attachmentFetcher downloads attachments that are given as URLs. Downloads run in the background,
// because a server may be slow, perhaps deliberately. If an email's downloads do not finish
// quickly, the delivery attempt ends and frees its slot in the dispatcher. The dispatcher retries
// the message later. The number of concurrent downloads is limited, and the accounts share that
// capacity fairly.
type attachmentFetcher struct {
	fetch              func(ctx context.Context, url string, maxBytes int64) ([]byte, error)
	downloadSlots      fairshare.Pool
	largeDownloadSlots fairshare.Pool
	ctx                context.Context // canceled when the channel is closed
	cancel             context.CancelFunc
	wg                 sync.WaitGroup

	mu   sync.Mutex // guards the following fields
	jobs map[message.ID]*attachmentFetchJob
	// retryTimeByAccount spreads out the retries of emails that found all attachment download slots
	// in use. For each account, it holds the retry time to assign to the next such email.
	retryTimeByAccount map[string]time.Time
}

// attachmentFetchJob is the download of all attachments of one email.
type attachmentFetchJob struct {
	account                string
	startedAt              time.Time
	cancel                 context.CancelFunc
	holdsLargeDownloadSlot bool          // the job holds a slot from largeDownloadSlots
	resultClaimed          chan struct{} // closed when claimJob hands the result to a caller
	done                   chan struct{} // closed once attachments and err are set
	attachments            []message.Attachment
	err                    error
}

func newAttachmentFetcher(fetch func(context.Context, string, int64) ([]byte, error)) *attachmentFetcher {
	f := &attachmentFetcher{
		fetch: fetch, jobs: map[message.ID]*attachmentFetchJob{}, retryTimeByAccount: map[string]time.Time{},
	}
	f.downloadSlots.SetSize(maxFetchJobs)
	f.largeDownloadSlots.SetSize(maxLargeFetchJobs)
	f.ctx, f.cancel = context.WithCancel(context.Background())
	return f
}

// close cancels all downloads and waits for their goroutines. Afterwards no new download can start,
// even for a delivery attempt that is still in flight.
func (f *attachmentFetcher) close() {
	f.mu.Lock()
	f.cancel()
	f.mu.Unlock()
	f.wg.Wait()
}

// resolveAttachments downloads the attachments of r that are given as URLs, and returns a copy of r
// that includes their content. If err is not nil, the caller uses err as the result of the delivery
// attempt. If a download is still in progress, err has the outcome OutcomeNotAttempted.
//
// The caller must call release after the delivery attempt, even if err is not nil.
func (f *attachmentFetcher) resolveAttachments(ctx context.Context, r message.Record) (
	_ message.Record, release func(), err error) {
	release = func() {}
	isRemote := func(a message.Attachment) bool { return a.URL != "" }
	if r.Parts == nil || !slices.ContainsFunc(r.Parts.Attachments, isRemote) {
		return r, release, nil
	}

	j := f.jobForMessage(r.ID)
	if j == nil {
		waitCtx, cancel := context.WithTimeout(ctx, attachmentWaitTimeout)
		defer cancel()
		if f.downloadSlots.TotalInUse() == maxFetchJobs {
			f.preemptDownloadSlotFor(r.Account)
		}
		if f.downloadSlots.Acquire(waitCtx, r.Account, 1) != nil {
			return r, release, attachmentsNotReadyError("Waiting for other attachment downloads to finish.",
				f.nextRetryDelay(r.Account))
		}

		if j = f.startFetchJob(&r); j == nil {
			return r, release, attachmentsNotReadyError("The provider is being shut down.", 0)
		}
		select {
		case <-j.done:
		case <-waitCtx.Done():
		}
	}

	select {
	case <-j.done:
	default:
		return r, release, attachmentsNotReadyError("The attachments are still being downloaded.", 0)
	}
	if !f.claimJob(r.ID, j) {
		return r, release, attachmentsNotReadyError("The attachments must be downloaded again.", 0)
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

func attachmentsNotReadyError(text string, retryAfter time.Duration) error {
	classification := sink.Classification{
		Outcome: sink.OutcomeNotAttempted, Code: "attachment_unavailable", Text: text, RetryAfter: retryAfter,
	}
	return classification.ToErrorWithoutResponse(nil)
}

// nextRetryDelay returns the retry delay for an email whose attachments could not be downloaded
// because all download slots were in use. The retries of one account's emails are spaced
// fetchRetryStaggerInterval apart. Without the spacing, all waiting emails of the account would be
// retried every second.
func (f *attachmentFetcher) nextRetryDelay(account string) time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(f.retryTimeByAccount, func(_ string, retryAt time.Time) bool { return retryAt.Before(now) })
	nextRetryAt := f.retryTimeByAccount[account]
	if nextRetryAt.IsZero() {
		nextRetryAt = now
	}
	f.retryTimeByAccount[account] = nextRetryAt.Add(fetchRetryStaggerInterval)
	return nextRetryAt.Sub(now)
}

// preemptDownloadSlotFor frees a download slot for an account that has no download running. It
// finds the account with the most downloads, and cancels that account's oldest download. Without
// preemption, the first accounts to arrive could hold every slot with downloads from slow servers.
func (f *attachmentFetcher) preemptDownloadSlotFor(account string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	count, oldestJobByAccount := map[string]int{}, map[string]*attachmentFetchJob{}
	for _, j := range f.jobs {
		count[j.account]++
		if o := oldestJobByAccount[j.account]; o == nil || j.startedAt.Before(o.startedAt) {
			oldestJobByAccount[j.account] = j
		}
	}
	busiestAccount := ""
	for other := range count {
		if count[other] > count[busiestAccount] {
			busiestAccount = other
		}
	}
	if count[account] == 0 && count[busiestAccount] > 1 {
		oldestJobByAccount[busiestAccount].cancel()
	}
}

func (f *attachmentFetcher) jobForMessage(id message.ID) *attachmentFetchJob {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.jobs[id]
}

// startFetchJob starts downloading a message's attachments in the background. It takes ownership of
// a download slot, which the caller must have acquired for the message's account.
//
// If the fetcher is closed, startFetchJob starts no download. It returns the message's existing
// job, or nil if there is none.
func (f *attachmentFetcher) startFetchJob(r *message.Record) *attachmentFetchJob {
	jobCtx, cancel := context.WithCancel(f.ctx)
	id, j := r.ID, &attachmentFetchJob{account: r.Account, startedAt: time.Now(), cancel: cancel,
		attachments:   slices.Clone(r.Parts.Attachments),
		resultClaimed: make(chan struct{}), done: make(chan struct{})}

	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ctx.Err() != nil || f.jobs[id] != nil {
		cancel()
		f.downloadSlots.Release(r.Account, 1)
		return f.jobs[id]
	}
	f.jobs[id] = j

	f.wg.Go(func() {
		defer cancel()
		j.err = f.fetchAllAttachments(jobCtx, j)
		close(j.done)

		select {
		case <-j.resultClaimed:
			return
		case <-jobCtx.Done(): // the fetcher was closed or the job was preempted
		case <-time.After(unclaimedFetchJobTTL):
		}
		// If no delivery attempt has claimed this download by now, claim it here in order to
		// discard it and free its download slots.
		if f.claimJob(id, j) {
			f.releaseSlots(j)
		}
	})
	return j
}

// claimJob removes the job j from f.jobs. The caller becomes responsible for the job's result and
// for the job's download slots. claimJob returns false if another caller has already claimed the
// job.
func (f *attachmentFetcher) claimJob(id message.ID, j *attachmentFetchJob) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.jobs[id] != j {
		return false
	}
	delete(f.jobs, id)
	close(j.resultClaimed)
	return true
}

func (f *attachmentFetcher) releaseSlots(j *attachmentFetchJob) {
	if j.holdsLargeDownloadSlot {
		f.largeDownloadSlots.Release(j.account, 1)
	}
	f.downloadSlots.Release(j.account, 1)
}

// fetchAllAttachments downloads a job's attachments. The first download is abandoned if the
// attachments total more than largeFetchThresholdBytes. In that case, fetchAllAttachments waits for
// one of the few slots for large downloads, and starts over with the limit maxAttachmentBytes.
func (f *attachmentFetcher) fetchAllAttachments(jobCtx context.Context, j *attachmentFetchJob) error {
	err := f.fetchAttachmentsWithinLimit(jobCtx, j, largeFetchThresholdBytes)
	if !errors.Is(err, sink.ErrFileTooLarge) {
		return err
	}
	ctx, cancel := context.WithTimeout(jobCtx, fetchTimeout)
	defer cancel()
	if f.largeDownloadSlots.Acquire(ctx, j.account, 1) != nil {
		return attachmentsNotReadyError("Waiting for other large attachment downloads to finish.", 0)
	}
	j.holdsLargeDownloadSlot = true
	return f.fetchAttachmentsWithinLimit(jobCtx, j, maxAttachmentBytes)
}

func (f *attachmentFetcher) fetchAttachmentsWithinLimit(
	jobCtx context.Context, j *attachmentFetchJob, remainingBytes int64,
) (err error) {
	ctx, cancel := context.WithTimeout(jobCtx, fetchTimeout)
	defer cancel()
	for i := range j.attachments {
		if a := &j.attachments[i]; a.URL != "" {
			a.Content, err = f.fetch(outbound.WithAccount(ctx, j.account), a.URL, remainingBytes)
			if jobCtx.Err() != nil {
				return attachmentsNotReadyError("The attachments must be downloaded again.", 0)
			}
			if err != nil {
				return err
			}
			remainingBytes -= int64(len(a.Content))
		}
	}
	return nil
}
