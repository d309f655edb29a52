package embedded

import (
	"errors"
	"testing"
	"testing/synctest"

	"forebay/sink"
	"forebay/wal/message"
)

func TestDurableReadSharesOutcomeOfSyncInProgress(t *testing.T) {
	for _, syncErr := range []error{nil, errors.New("the disk has failed")} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, nil)
			r := f.newRecord(message.Message{})
			f.insert(r)
			w, err := f.beginWrite(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			w.pendingCommit = make(chan error) // the writer's request has timed out
			w.close()
			result := make(chan error, 1)
			go func() {
				_, err := f.GetEnvelope(sink.WithDurableReads(t.Context()), "", r.ID)
				result <- err
			}()
			synctest.Wait()
			if len(result) > 0 {
				t.Error("the read has returned before the sync")
			}
			w.pendingCommit <- syncErr
			if err := <-result; (err == nil) != (syncErr == nil) {
				t.Errorf("got %v after a sync with the result %v", err, syncErr)
			}
		})
	}
}
