package api

import (
	"context"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

func TestMessageReachesTheStore(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, options...)
		status, resp := n.Submit(`{"channel":"archive","body":"hello","client_ref":"r1"}`)
		if status != 202 || resp.Status != "accepted" {
			t.Fatalf("%d %+v", status, resp)
		}
		if status, v := n.Get("/v1/messages/" + resp.ID); status != 200 || v.ID != resp.ID {
			t.Fatalf("%d %+v", status, v)
		}
		appliancetest.Eventually(t, time.Minute, "the message is stored", func() bool {
			_, v := n.Get("/v1/messages/" + resp.ID)
			return v.Status == "stored"
		})
		status, waitResponse := n.Submit(`{"channel":"archive","body":"hello again"}`, "Prefer", "wait=10")
		if status != 201 || waitResponse.Status != "stored" {
			t.Fatalf("Prefer: wait: %d %+v", status, waitResponse)
		}
		n = n.Restart()
		for _, id := range []string{resp.ID, waitResponse.ID} {
			// The node becomes ready before its store does. Until the store is ready, lookups get
			// 503.
			appliancetest.Eventually(t, time.Minute, id+" is found after a restart", func() bool {
				status, v := n.Get("/v1/messages/" + id)
				return status == 200 && v.Status == "stored"
			})
		}
		verification, err := n.Admin.Verify(context.Background(), time.Time{})
		if err != nil || verification.AcceptedCount != 2 || verification.MissingCount != 0 ||
			verification.StoredCount != 2 {
			t.Fatalf("%+v %v", verification, err)
		}
	})
}
