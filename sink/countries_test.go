package sink

import (
	"strings"
	"testing"
)

func TestAllowedCountriesTellApartCountriesThatShareCallingCode(t *testing.T) {
	const unknown = "no known country"
	for to, want := range map[string]string{
		"+4915112345678": "",
		"+12015550123":   "",
		"+447400123456":  "",
		"+5215512345678": "", // Mexico, as WhatsApp writes it
		"DE.ENT.12345":   "",
		"BR.12345":       "BR",
		"+33612345678":   "FR",
		"+15062345678":   "CA",
		"+18762101234":   "JM",
		"+447781123456":  "GG",
		"+19995550123":   unknown, // no country has this area code
		"+881612345678":  unknown, // a satellite phone
		"+979123456789":  unknown, // international premium rate
		"+999123456789":  unknown,
		"":               unknown,
	} {
		violation := AllowedCountries{"DE", "US", "GB", "MX"}.Check(to)
		if _, got, _ := strings.Cut(violation, "but is in "); got != want {
			t.Errorf("%s: got %q, want %q", to, violation, want)
		}
		if violation := AllowedCountries(nil).Check(to); violation != "" {
			t.Errorf("%s without a list: %s", to, violation)
		}
	}
}
