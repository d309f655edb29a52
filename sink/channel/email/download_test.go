package email

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	mib = 1 << 20
	// alertMargin is how much fuller than at the disk alert a disk is when the WAL has no room.
	alertMargin = 440 * mib
)

// spoolFixture is a channel whose spool is on a disk of a given size. Its file server sends 1 MiB a
// second, and the URL of an attachment is its size in MiB.
type spoolFixture struct {
	*Channel
	spool    *Spool
	diskSize atomic.Int64 // the bytes until the WAL has no room, with an empty spool
	requests atomic.Int32
	log      bytes.Buffer
}

// runWithSpool runs a test on virtual time, and then checks that the spool is empty.
func runWithSpool(t *testing.T, diskSize int64, test func(*testing.T, *spoolFixture)) {
	synctest.Test(t, func(t *testing.T) {
		f, dir := &spoolFixture{}, t.TempDir()
		f.diskSize.Store(diskSize)
		f.spool = NewSpool(SpoolConfig{Dir: dir, Logger: slog.New(slog.NewTextHandler(&f.log, nil)),
			SpareBytes: func() (int64, int64, error) {
				untilFull := f.diskSize.Load() - f.spool.space.TotalInUse()
				return untilFull - alertMargin, untilFull, nil
			}})
		f.Channel = &Channel{config: Config{Spool: f.spool, FetchAttachment: f.fetch}}
		go func() { _ = f.spool.Run(t.Context()) }()
		time.Sleep(time.Millisecond)

		test(t, f)

		names, _ := os.ReadDir(dir)
		if inUse := f.spool.space.TotalInUse(); inUse != 0 || len(names) > 0 {
			t.Errorf("the spool still has %d bytes, and the files %v", inUse, names)
		}
	})
}

func (f *spoolFixture) fetch(ctx context.Context, w io.Writer, a *message.Attachment, maxBytes int64) error {
	f.requests.Add(1)
	var size int64
	_, err := fmt.Sscan(a.URL, &size)
	if size*mib > maxBytes {
		return permanentFailure.ToErrorWithoutResponse(sink.ErrFileTooLarge)
	}

	for ; size > 0 && err == nil; size-- {
		if err = retry.Sleep(ctx, time.Second); err == nil {
			_, err = w.Write(make([]byte, mib))
		}
	}
	if err != nil {
		return temporaryFailure.WithReason(codeAttachmentUnavailable, "lost").ToErrorWithoutResponse(err)
	}
	return nil
}

// download returns the result for an email whose files have the given sizes, in MiB.
func (f *spoolFixture) download(ctx context.Context, account string, sizes ...int) (sink.Files, error) {
	r := &message.Record{Message: message.Message{Account: account, Parts: &message.ChannelFields{}}}
	for _, size := range sizes {
		r.Parts.Attachments = append(r.Parts.Attachments, message.Attachment{URL: fmt.Sprint(size)})
	}
	return f.Download(ctx, r)
}

func TestSizeLimitCoversAllFilesOfAnEmail(t *testing.T) {
	runWithSpool(t, 1000*mib, func(t *testing.T, f *spoolFixture) {
		files, err := f.download(t.Context(), "a", 10, 5)
		if err != nil || files.Size() != maxAttachmentBytes {
			t.Fatalf("got %v, %v", files, err)
		}
		files.Close()

		_, err = f.download(t.Context(), "a", 10, 6)
		if got, e := outcomeOf(t, err); got != "permanent_failure" || !strings.Contains(e.Text, "15 MiB") {
			t.Errorf("got %s: %s", got, e.Text)
		}
	})
}

func TestSlowDownloadTimesOut(t *testing.T) {
	runWithSpool(t, 1000*mib, func(t *testing.T, f *spoolFixture) {
		f.config.FetchAttachment = func(ctx context.Context, _ io.Writer, _ *message.Attachment, _ int64) error {
			return retry.Sleep(ctx, downloadTimeout*2/3)
		}
		start := time.Now()
		if _, err := f.download(t.Context(), "a", 1, 1); err == nil || time.Since(start) != downloadTimeout {
			t.Errorf("got %v after %v", err, time.Since(start))
		}
	})
}

// The account's share has room for two of the files, and for a part of each.
func TestDownloadsThatDoNotFitTogetherAllFinish(t *testing.T) {
	const diskSize, count = 100 * mib, 8
	runWithSpool(t, diskSize, func(t *testing.T, f *spoolFixture) {
		var downloads sync.WaitGroup
		for range count {
			downloads.Go(func() {
				files, err := f.download(t.Context(), "a", 5, 5)
				if err != nil {
					t.Error(err)
					return
				}
				if inUse := f.spool.space.TotalInUse(); inUse > diskSize/2 {
					t.Errorf("the spool has %d MiB", inUse/mib)
				}
				files.Close()
			})
		}

		time.Sleep(20 * time.Second)
		start := time.Now()
		files, err := f.download(t.Context(), "bystander", 1)
		if err != nil || time.Since(start) != time.Second {
			t.Fatalf("another account's download took %v: %v", time.Since(start), err)
		}
		files.Close()

		downloads.Wait()
		if got := f.requests.Load(); got <= 2*count+1 || got > 4*count+1 {
			t.Errorf("got %d requests, want some files twice, and none more often", got)
		}
	})
}

func TestSpoolIsBoundedOnLargeDisk(t *testing.T) {
	runWithSpool(t, 1<<40, func(t *testing.T, f *spoolFixture) {
		if f.spool.space.TryAcquire("a", maxSpoolBytes+1) {
			t.Error("the spool is larger than maxSpoolBytes")
		}
	})
}

func TestSpoolHasRoomForLargestEmailWhileWALHasRoom(t *testing.T) {
	for diskSize, want := range map[int64]int64{
		1: maxAttachmentBytes, 100 * mib: 50 * mib, alertMargin: lowDiskSpoolBytes, alertMargin + 600*mib: 300 * mib,
	} {
		runWithSpool(t, diskSize, func(t *testing.T, f *spoolFixture) {
			if f.spool.space.TryAcquire("a", want+1) || !f.spool.space.TryAcquire("a", want) {
				t.Fatalf("with %d spare bytes, the spool's size is not %d", diskSize, want)
			}
			f.spool.space.Release("a", want)

			files, err := f.download(t.Context(), "a", maxAttachmentBytes/mib)
			if err != nil {
				t.Fatal(err)
			}
			files.Close()
		})
	}
}

func TestDownloadWaitsWhileDiskIsFull(t *testing.T) {
	runWithSpool(t, -1, func(t *testing.T, f *spoolFixture) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err := f.download(ctx, "a", 1)
		if got, _ := outcomeOf(t, err); got != "not_attempted" {
			t.Errorf("a canceled wait: got %s, %v", got, err)
		}

		time.AfterFunc(time.Hour, func() {
			if !f.IsWaitingForSpace("a") || f.IsWaitingForSpace("b") {
				t.Error("want a wait for space, and only for the account that has a download")
			}
			f.diskSize.Store(100 * mib)
		})
		files, err := f.download(t.Context(), "a", 1)
		if err != nil {
			t.Fatal(err)
		}
		if inUse := f.spool.space.TotalInUse(); inUse != mib || f.requests.Load() != 3 {
			t.Errorf("%d bytes are reserved, after %d requests", inUse, f.requests.Load())
		}
		files.Close()
		if f.IsWaitingForSpace("a") {
			t.Error("the account still waits for space")
		}

		if !strings.Contains(f.log.String(), "low on space") {
			t.Errorf("the log has no cause: %s", &f.log)
		}
	})
}

func TestFailingDiskBlamesNoFileServer(t *testing.T) {
	for name, fail := range map[string]func(*spoolFixture){
		"create": func(f *spoolFixture) { f.spool.cfg.Dir += "/missing" },
		"write": func(f *spoolFixture) {
			f.config.FetchAttachment = func(ctx context.Context, w io.Writer, a *message.Attachment, n int64) error {
				_ = w.(*spoolFile).file.Close()
				return f.fetch(ctx, w, a, n)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			runWithSpool(t, 1000*mib, func(t *testing.T, f *spoolFixture) {
				fail(f)
				_, err := f.download(t.Context(), "a", 1)
				if got, _ := outcomeOf(t, err); got != "not_attempted" {
					t.Errorf("got %s, %v", got, err)
				}
				if !strings.Contains(f.log.String(), "attachments-") {
					t.Errorf("the log has no cause: %s", &f.log)
				}
			})
		})
	}
}

func TestEmailIsNotSentWithoutItsFiles(t *testing.T) {
	runWithSpool(t, 1000*mib, func(t *testing.T, f *spoolFixture) {
		unreadable, err := f.download(t.Context(), "a", 1)
		if err != nil {
			t.Fatal(err)
		}
		unreadable.Close()

		for _, files := range []sink.Files{nil, unreadable} {
			d := newDelivery(1, "a@example.org")
			d.Record.Parts = &message.ChannelFields{Attachments: []message.Attachment{{URL: "1"}}}
			d.Files = files
			_, err := f.Send(t.Context(), d)
			if got, _ := outcomeOf(t, err); got != "not_attempted" {
				t.Errorf("got %s, %v", got, err)
			}
		}
	})
}
