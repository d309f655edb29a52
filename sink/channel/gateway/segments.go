package gateway

// TwilioRatesURL is Twilio's article "Understanding Twilio Rate Limits and Message Queues".
const TwilioRatesURL = "https://help.twilio.com/articles/115002943027"

// CountsSegments reports whether the provider's rate is in SMS segments. Twilio accepts requests at
// any rate, and queues the messages until their sender's rate lets the segments leave.
func (s *Settings) CountsSegments() bool { return s.Preset == "twilio" }
