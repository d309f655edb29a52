package erasure

import (
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/httpapi"
)

func TestWALSearchFindsCallbacksOfEveryType(t *testing.T) {
	body, err := json.Marshal(httpapi.NewStatusUpdate("any.type", "acme", time.Now(), nil))
	if err != nil || !strings.Contains(string(body), textInEveryCallback) {
		t.Errorf("got %s, %v; want it to contain %s", body, err, textInEveryCallback)
	}
}
