//go:build system

package email

import (
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/hostile"
)

// Parsing an untrusted email or report must take time linear in its size.
func TestReportParsingTakesLinearTime(t *testing.T) {
	t.Parallel()
	parseReports := func(b []byte) { _, _ = ParseReports(b) }
	t.Run("ParseReports", func(t *testing.T) { hostile.CheckLinearTime(t, nil, parseReports) })
	t.Run("ParseSES", func(t *testing.T) {
		hostile.CheckLinearTime(t, nil, func(b []byte) { _, _ = ParseSESNotification(t.Context(), b, "topic", nil) })
		// Call parseSESNotification directly, because ParseSESNotification reaches it only for a
		// validly signed message.
		hostile.CheckLinearTime(t, nil, func(b []byte) { _, _ = parseSESNotification(b) })
	})
	t.Run("ParseSendGrid", func(t *testing.T) {
		hostile.CheckLinearTime(t, nil, func(b []byte) { _, _ = parseSendGridEvent(b) })
	})
	t.Run("Parse", func(t *testing.T) {
		var parser MailgunParser
		parse := func(b []byte) { _, _ = parser.Parse(b, "key") }
		hostile.CheckLinearTime(t, nil, parse)
		hostile.CheckLinearTime(t, func(text string) []byte {
			quoted, err := json.Marshal(text)
			if err != nil {
				t.Fatal(err)
			}
			event := `{"event":"failed","severity":"permanent","recipient":` + string(quoted) +
				`,"delivery-status":{"message":` + string(quoted) + `}}`
			return []byte(fakes.MailgunReportBody("key", time.Now(), text[:9], event))
		}, parse)
	})
}
