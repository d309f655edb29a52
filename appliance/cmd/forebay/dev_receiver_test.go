package main

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"forebay/httpapi/client"
)

func TestDevReceiverAcceptsOnlyTheEndpointsSignature(t *testing.T) {
	const first, second = "whsec_Zmlyc3Q=", "whsec_c2Vjb25k"
	const body = "clear\x1b[2J"
	receiver, reads := &devReceiver{}, 0
	for _, step := range []struct {
		name, secret, signedWith string
		wantStatus, wantReads    int
	}{
		{"first request", first, first, http.StatusOK, 1},
		{"second request", first, first, http.StatusOK, 1},
		{"forgery", first, second, http.StatusUnauthorized, 2},
		{"after a rotation", second, second, http.StatusOK, 3},
	} {
		receiver.currentSecret = func(context.Context) (client.EndpointSecret, error) {
			reads++
			return client.EndpointSecret{Secret: step.secret}, nil
		}
		signer, err := standardwebhooks.NewWebhook(step.signedWith)
		if err != nil {
			t.Fatal(err)
		}
		now := time.Now()
		signature, err := signer.Sign("1", now, []byte(body))
		if err != nil {
			t.Fatal(err)
		}
		r, w := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(body)), httptest.NewRecorder()
		r.Header = http.Header{
			"Webhook-Id": {"1"}, "Webhook-Timestamp": {fmt.Sprint(now.Unix())}, "Webhook-Signature": {signature},
		}
		out := printInDevTerminal(func(terminal *devTerminal) {
			receiver.terminal = terminal
			receiver.ServeHTTP(w, r)
		})
		if w.Code != step.wantStatus || reads != step.wantReads {
			t.Errorf("%s: got %d after %d reads of the secret, want %d after %d",
				step.name, w.Code, reads, step.wantStatus, step.wantReads)
		}
		saysVerified := strings.Contains(out, "signature verified")
		if saysVerified != (step.wantStatus == http.StatusOK) || strings.Contains(out, "\x1b") {
			t.Errorf("%s: printed %q", step.name, out)
		}
	}
}
