package wire

import (
	"net/http"
	"testing"
	"testing/synctest"
	"time"
)

func TestDateHeaderFollowsTheClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for range 6 {
			if got, want := currentDate(), time.Now().UTC().Format(http.TimeFormat); got != want {
				t.Errorf("got %q, want %q", got, want)
			}
			time.Sleep(400 * time.Millisecond)
		}
	})
}
