package httpapi

import (
	"net/http"
	"strings"
	"testing"

	"forebay/wal/message"
)

// rejectingKeyService rejects every key with the same error.
type rejectingKeyService struct {
	KeyService
	err error
}

func (k rejectingKeyService) Authenticate(string, message.AccountName) (Principal, error) {
	return Principal{}, k.err
}

func TestUnauthenticatedResponseSaysWhyKeyIsRejected(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		for err, want := range map[error]string{
			message.ErrUnknownAPIKey:  unauthenticatedDetail,
			message.ErrAPIKeyExpired:  "has expired",
			message.ErrAPIKeyReplaced: "was replaced",
		} {
			f := newFixture(t, func(c *Config) { c.Keys = rejectingKeyService{err: err} })
			rec := f.do("POST", "/v1/messages", validMessage)
			if text := rec.Body.String(); rec.Code != http.StatusUnauthorized || !strings.Contains(text, want) ||
				!strings.Contains(text, `"code":"unauthenticated"`) {
				t.Errorf("%v: got %d %s, want 401 and %q", err, rec.Code, text, want)
			}
		}
	})
}
