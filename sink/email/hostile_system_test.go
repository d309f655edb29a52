//go:build system

package email

import (
	"bytes"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/sink/sinktest"
	"forebay/sink/sinktest/hostile"
)

// TestHostileReports: what strangers put into a mail or a report costs time by its length alone.
func TestHostileReports(t *testing.T) {
	t.Parallel()
	returned := func(b []byte) { ParseReports(bytes.NewReader(b)) }
	t.Run("ParseReturned", func(t *testing.T) { hostile.CheckLinearTime(t, nil, returned) })
	t.Run("ParseSES", func(t *testing.T) {
		hostile.CheckLinearTime(t, nil, func(b []byte) { _, _ = ParseSES(t.Context(), b, "topic", nil) })
		hostile.CheckLinearTime(t, nil, func(b []byte) { parseSESNotification(b) }) // once its signature has been checked
	})
	t.Run("Parse", func(t *testing.T) { // of Mailgun
		var g MailgunParser
		parse := func(b []byte) { _, _ = g.Parse(b, "key") }
		hostile.CheckLinearTime(t, nil, parse)
		hostile.CheckLinearTime(t, func(text string) []byte {
			quoted, err := json.Marshal(text)
			if err != nil {
				t.Fatal(err)
			}
			event := `{"event":"failed","severity":"permanent","recipient":` + string(quoted) + `,"delivery-status":{"message":` + string(quoted) + `}}`
			return []byte(sinktest.MailgunReport("key", time.Now(), text[:9], event))
		}, parse)
	})
}
