package sink

import (
	"slices"
	"strings"
	"testing"

	"github.com/nyaruka/phonenumbers"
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

func TestSMSToCostlyNumberNeedsItsPrefix(t *testing.T) {
	for _, c := range []struct {
		list            AllowedCountries
		allowed, barred string
	}{
		// No country has the area code 999 yet, and Germany has no numbers that begin with 014.
		{nil, "+4915112345678 +4930123456 +12015550123 +18005550100 +19995550123 +4914012345678",
			"+881612345678 +870773123456 +8821612345678 +88299123456789 +979123456789 " +
				"+19002345678 +449012345678 +499001234567 +33891123456"},
		{AllowedCountries{"US", "DE"}, "+12015550123", "+19002345678 +499001234567 +881612345678"},
		{AllowedCountries{"+8816"}, "+881612345678 +33612345678", "+881812345678 +19002345678"},
		{AllowedCountries{"US", "+8816", "+1900"}, "+881612345678 +19002345678", "+33612345678"},
	} {
		for _, to := range strings.Fields(c.allowed) {
			if violation := c.list.CheckSMS(to); violation != "" {
				t.Errorf("%s with %q: %s", to, c.list, violation)
			}
		}
		for _, to := range strings.Fields(c.barred) {
			if c.list.CheckSMS(to) == "" {
				t.Errorf("%s is allowed with %q", to, c.list)
			}
		}
	}
}

func TestSMSMayGoToMobileAndLandlineNumbersOfEveryCountry(t *testing.T) {
	for country := range phonenumbers.GetSupportedRegions() {
		for _, kind := range []phonenumbers.PhoneNumberType{phonenumbers.MOBILE, phonenumbers.FIXED_LINE} {
			number := phonenumbers.GetExampleNumberForType(country, kind)
			if number == nil {
				continue // the country has no such numbers
			}
			to := phonenumbers.Format(number, phonenumbers.E164)
			if violation := AllowedCountries(nil).CheckSMS(to); violation != "" {
				t.Errorf("%s in %s: %s", to, country, violation)
			}
		}
	}
}

// The test changes each digit of each country's examples, to reach the ranges around them.
func TestQuickCheckMissesNoPremiumRateNumber(t *testing.T) {
	premiumCount := 0
	for country := range phonenumbers.GetSupportedRegions() {
		if mobile := phonenumbers.GetExampleNumberForType(country, phonenumbers.MOBILE); mobile != nil {
			if to := phonenumbers.Format(mobile, phonenumbers.E164); mayBeCostly(to) {
				t.Errorf("the mobile number %s in %s takes the slow check", to, country)
			}
		}

		example := phonenumbers.GetExampleNumberForType(country, phonenumbers.PREMIUM_RATE)
		if example == nil {
			continue
		}
		original := phonenumbers.Format(example, phonenumbers.E164)
		for i := range 10 * min(len(original)-1, 6) {
			to := original[:1+i/10] + string(rune('0'+i%10)) + original[2+i/10:]
			number, err := phonenumbers.Parse(to, "")
			if err != nil || phonenumbers.Format(number, phonenumbers.E164) != to ||
				phonenumbers.GetNumberType(number) != phonenumbers.PREMIUM_RATE {
				continue
			}
			if premiumCount++; !isCostly(to) {
				t.Errorf("%s is not costly", to)
			}
		}
	}
	if premiumCount < 1000 {
		t.Errorf("only %d of the numbers have a premium rate", premiumCount)
	}
}

func TestCallingCodeOfCountryIsNoValidPrefix(t *testing.T) {
	valid := AllowedCountries{"DE", "+8816", "+870", "+1900", "+49900"}
	invalid := AllowedCountries{"+1", "+49", "+353", "+88", "+", "8816", "+881 6", "+0881", "de", ""}
	if got := slices.Concat(valid, invalid).Invalid(); !slices.Equal(got, invalid) {
		t.Errorf("got %q, want %q", got, invalid)
	}
}
