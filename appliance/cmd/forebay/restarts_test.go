package main

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// TestFailedStartsGetSlower: a service that can't start is tried for ever, more and more
// slowly; one that lived for a while, or was stopped, is started again at once.
func TestFailedStartsGetSlower(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		a := &app{environ: []string{"RUNTIME_DIRECTORY=" + dir}, stderr: new(bytes.Buffer)}
		failure := errors.New("the disk is full")
		// start returns how long it waited.
		start := func(ctx context.Context, lasts time.Duration, err error) (waited time.Duration) {
			began := time.Now()
			waited = -1
			got := serveWithRestartBackoff(ctx, a, func() error {
				waited = time.Since(began)
				time.Sleep(lasts)
				return err
			})
			if waited >= 0 && got != err {
				t.Errorf("got %v, want %v", got, err)
			}
			return waited
		}
		var waits []time.Duration
		for range 12 {
			waits = append(waits, start(t.Context(), time.Second, failure)/time.Second)
		}
		if want := []time.Duration{0, 0, 0, 1, 2, 4, 8, 16, 32, 60, 60, 60}; !slices.Equal(waits, want) {
			t.Errorf("it waited %d s, want %d", waits, want)
		}
		if got := start(t.Context(), 2*time.Minute, failure); got != maxRestartBackoff {
			t.Errorf("then it waited %v", got)
		}
		if got := start(t.Context(), time.Second, failure); got != 0 {
			t.Errorf("behind one that lived for two minutes it waited %v", got)
		}
		for range 5 {
			start(t.Context(), 0, failure)
		}
		stopped, stop := context.WithCancel(t.Context())
		stop()
		if got := start(stopped, 0, nil); got != -1 {
			t.Error("it served after it was stopped")
		}
		if got := start(t.Context(), 0, nil); got != 0 {
			t.Errorf("an operator's restart waited %v", got)
		}
	})
}
