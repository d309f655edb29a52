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
	// maxFetched is how many bytes a mail may fetch: most relays and mailboxes accept 10 to 25 MB,
	// and a quarter of that is encoding.
	maxFetched = 15 << 20
	smallMail  = 512 << 10 // bytes of a mail that needs no room among the large ones
	fetches    = 32        // mails whose files are fetched, or wait to be sent
	largeMails = 2         // of these, those with more than smallMail bytes

	fetchTime = 20 * time.Second       // for all files of a mail, and again if they are not small
	firstWait = 300 * time.Millisecond // how long a mail waits for its files in its place
	keepTime  = 10 * time.Second       // how long files wait for their mail, which comes each second
	turnEvery = 50 * time.Millisecond
)

// files fetches the files of mails that have them at an address. A server may be slow, on purpose
// or not. So they are fetched in the background: a mail gives its place on the channel back if its
// files do not come soon, and the dispatcher tries it again. What fetching needs is shared by
// account.
type files struct {
	fetch  func(ctx context.Context, url string, most int64) ([]byte, error)
	places fairshare.Pool
	large  fairshare.Pool
	run    context.Context // until the channel is closed
	stop   context.CancelFunc
	all    sync.WaitGroup

	mu   sync.Mutex // guards what follows
	jobs map[message.ID]*job
	told map[string]time.Time // when the last mail comes again, of accounts without a free place
}

// job fetches the files of a mail.
type job struct {
	account string
	began   time.Time
	cancel  context.CancelFunc
	large   bool          // it has one of the places for large mails
	taken   chan struct{} // closed when somebody has come for the files
	done    chan struct{} // closed when what follows is known
	files   []message.Attachment
	err     error
}

func newFiles(fetch func(context.Context, string, int64) ([]byte, error)) *files {
	f := &files{fetch: fetch, jobs: map[message.ID]*job{}, told: map[string]time.Time{}}
	f.places.SetSize(fetches)
	f.large.SetSize(largeMails)
	f.run, f.stop = context.WithCancel(context.Background())
	return f
}

// close ends the fetching. An attempt may be under way: it gets no files any more.
func (f *files) close() {
	f.mu.Lock()
	f.stop()
	f.mu.Unlock()
	f.all.Wait()
}

// add returns a message with the files of its attachments. Call release when it was sent. The error
// is the outcome of the attempt; it is OutcomeNotAttempted while the files are being fetched.
func (f *files) add(ctx context.Context, r message.Record) (
	_ message.Record, release func(), err error) {
	release = func() {}
	remote := func(a message.Attachment) bool { return a.URL != "" }
	if r.Parts == nil || !slices.ContainsFunc(r.Parts.Attachments, remote) {
		return r, release, nil
	}
	j := f.jobOf(r.ID)
	if j == nil {
		wait, cancel := context.WithTimeout(ctx, firstWait)
		defer cancel()
		if f.places.Used() == fetches {
			f.makeRoom(r.Account)
		}
		if f.places.Acquire(wait, r.Account, 1) != nil {
			return r, release, unready("Other files are being fetched.", f.turn(r.Account))
		}
		if j = f.begin(&r); j == nil {
			return r, release, unready("The channel is closing.", 0)
		}
		select {
		case <-j.done:
		case <-wait.Done():
		}
	}
	select {
	case <-j.done:
	default:
		return r, release, unready("Its files are being fetched.", 0)
	}
	if !f.take(r.ID, j) {
		return r, release, unready("Its files must be fetched again.", 0)
	}
	release = func() { f.free(j) }
	if j.err != nil {
		return r, release, j.err
	}
	parts := *r.Parts
	parts.Attachments = j.files
	r.Parts = &parts
	return r, release, nil
}

func unready(text string, after time.Duration) error {
	waits := sink.Classification{Outcome: sink.OutcomeNotAttempted, Code: "attachment_unavailable", Text: text}
	return waits.Err("", after, nil)
}

// turn returns when a mail may ask for a place again. Each of an account's mails gets a time of its
// own: otherwise all of them would ask every second.
func (f *files) turn(account string) time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(f.told, func(_ string, at time.Time) bool { return at.Before(now) })
	next := f.told[account]
	if next.IsZero() {
		next = now
	}
	f.told[account] = next.Add(turnEvery)
	return next.Sub(now)
}

// makeRoom gives up the oldest of the fetches of the account with most of them, for an account that
// has none. Otherwise those who came first could have all places for as long as their servers are
// slow.
func (f *files) makeRoom(account string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	count, oldest := map[string]int{}, map[string]*job{}
	for _, j := range f.jobs {
		count[j.account]++
		if o := oldest[j.account]; o == nil || j.began.Before(o.began) {
			oldest[j.account] = j
		}
	}
	most := ""
	for other := range count {
		if count[other] > count[most] {
			most = other
		}
	}
	if count[account] == 0 && count[most] > 1 {
		oldest[most].cancel()
	}
}

func (f *files) jobOf(id message.ID) *job {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.jobs[id]
}

// begin fetches the files of a message, whose account has a place for that. After close it returns
// nil.
func (f *files) begin(r *message.Record) *job {
	run, cancel := context.WithCancel(f.run)
	id, j := r.ID, &job{account: r.Account, began: time.Now(), cancel: cancel,
		files: slices.Clone(r.Parts.Attachments),
		taken: make(chan struct{}), done: make(chan struct{})}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.run.Err() != nil || f.jobs[id] != nil {
		cancel()
		f.places.Release(r.Account, 1)
		return f.jobs[id]
	}
	f.jobs[id] = j
	f.all.Go(func() {
		defer cancel()
		j.err = f.get(run, j)
		close(j.done)
		select {
		case <-j.taken:
			return
		case <-run.Done(): // also if it was given up
		case <-time.After(keepTime):
		}
		if f.take(id, j) { // nobody has come
			f.free(j)
		}
	})
	return j
}

// take removes a job, so that its files are the caller's. It returns false if another has them.
func (f *files) take(id message.ID, j *job) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.jobs[id] != j {
		return false
	}
	delete(f.jobs, id)
	close(j.taken)
	return true
}

func (f *files) free(j *job) {
	if j.large {
		f.large.Release(j.account, 1)
	}
	f.places.Release(j.account, 1)
}

// get fetches the files of a mail. If they turn out to be large, it waits for room, and fetches
// them again.
func (f *files) get(run context.Context, j *job) error {
	err := f.getUpTo(run, j, smallMail)
	if !errors.Is(err, sink.ErrFileTooLarge) {
		return err
	}
	ctx, cancel := context.WithTimeout(run, fetchTime)
	defer cancel()
	if f.large.Acquire(ctx, j.account, 1) != nil {
		return unready("Other large files are being fetched.", 0)
	}
	j.large = true
	return f.getUpTo(run, j, maxFetched)
}

func (f *files) getUpTo(run context.Context, j *job, left int64) (err error) {
	ctx, cancel := context.WithTimeout(run, fetchTime)
	defer cancel()
	for i := range j.files {
		if a := &j.files[i]; a.URL != "" {
			a.Content, err = f.fetch(ctx, a.URL, left)
			if run.Err() != nil {
				return unready("Its files must be fetched again.", 0)
			}
			if err != nil {
				return err
			}
			left -= int64(len(a.Content))
		}
	}
	return nil
}
