package email

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

func TestForgedSNSRequestsCauseFewDownloads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		certificateURL := func(name any) string {
			return fmt.Sprintf("https://sns.eu-west-1.amazonaws.com/SimpleNotificationService-%v.pem", name)
		}
		downloadCount := 0
		fetch := NewSNSCertificateCache().Wrap(func(_ context.Context, url string, _ int64) ([]byte, error) {
			downloadCount++
			if url != certificateURL("real") {
				return nil, errors.New("not found")
			}
			return []byte("certificate"), nil
		})
		for i := range 1000 {
			if got, err := fetch(t.Context(), certificateURL("real"), 1<<16); err != nil ||
				string(got) != "certificate" {
				t.Fatalf("after %d forged requests: got %q, %v", i, got, err)
			}
			if _, err := fetch(t.Context(), certificateURL(i), 1<<16); err == nil {
				t.Fatal("a missing certificate was found")
			}
		}
		if downloadCount != snsDownloadBurst {
			t.Errorf("got %d downloads, want %d", downloadCount, snsDownloadBurst)
		}
		time.Sleep(snsDownloadInterval)
		if _, err := fetch(t.Context(), certificateURL("new"), 1<<16); errors.Is(err, errTooManySNSDownloads) {
			t.Error("no download is allowed after the interval")
		}
	})
}
