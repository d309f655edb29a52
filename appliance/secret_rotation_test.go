package appliance_test

import (
	"sync"
	"testing"

	"github.com/go-json-experiment/json"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

func TestRepeatedRotationKeepsTheSecretInUse(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		h := newAdminHarness(t, appliancetest.Start(t)).SocketHandler()
		adminRequest(h, "POST /keys", `{"platform":true,"prefix":"shop-","plan":"basic"}`)
		call := func(request string, status int, header ...string) (s message.WebhookSecret) {
			t.Helper()
			got := adminRequest(h, request, "", header...)
			if err := json.Unmarshal(got.Body.Bytes(), &s); err != nil || got.Code != status {
				t.Errorf("%s %v: got %d %s, want %d", request, header, got.Code, got.Body, status)
			}
			return s
		}
		for _, path := range []string{"/accounts/acme/secret", "/platforms/shop-*/secret"} {
			wantPrevious := func(got, want message.WebhookSecret) {
				t.Helper()
				if got.Previous != want.Secret {
					t.Errorf("%s: got %+v, want the previous secret %s", path, got, want.Secret)
				}
			}
			const key = "Idempotency-Key"
			rotate, confirmed := "POST "+path, "POST "+path+"?confirm=true"
			first := call("GET "+path, 200)
			var retries sync.WaitGroup
			for range 4 {
				retries.Go(func() { wantPrevious(call(rotate, 201, key, "a"), first) })
			}
			retries.Wait()
			call(rotate, 409)
			call(rotate, 409, key, "b")
			second := call("GET "+path, 200)
			wantPrevious(second, first)

			for _, value := range []string{"b", "b", "a"} {
				wantPrevious(call(confirmed, 201, key, value), second)
			}
		}
	})
}
