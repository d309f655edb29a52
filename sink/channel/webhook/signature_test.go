package webhook

import (
	"strings"
	"testing"
	"time"
)

// The expected signature is the test vector from the Standard Webhooks repository.
func TestSignatureMatchesSpecVector(t *testing.T) {
	at, body := time.Unix(1614265330, 0), []byte(`{"test": 2432232314}`)
	const want = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
	got, err := signatureHeaderValue("msg_p5jXN8AQM9LWM0D4loKWxJek", at, body, oldSecret)
	if err != nil || got != want {
		t.Errorf("got %q, %v, want %q", got, err, want)
	}
	got, err = signatureHeaderValue("msg_p5jXN8AQM9LWM0D4loKWxJek", at, body, newSecret, oldSecret)
	if err != nil || !strings.HasPrefix(got, "v1,") || !strings.HasSuffix(got, " "+want) {
		t.Errorf("while rotating: got %q, %v", got, err)
	}
}
