package sink

import (
	"slices"

	"github.com/nyaruka/phonenumbers"

	"forebay/wal/message"
)

// AllowedCountries is a provider's setting allowed_countries: the ISO 3166-1 alpha-2 codes of the
// countries and territories that it may send to. An empty list allows all recipients.
//
// The setting protects against SMS pumping, in which an attacker has login codes sent to expensive
// numbers. A list of calling codes would not do, because +1 also covers much of the Caribbean.
type AllowedCountries []string

// Unknown returns the entries that are not the uppercase code of a country with phone numbers.
func (allowed AllowedCountries) Unknown() []string {
	return slices.DeleteFunc(slices.Clone(allowed), func(code string) bool {
		return phonenumbers.GetSupportedRegions()[code]
	})
}

// Equal reports whether two lists have the same entries, in any order.
func (allowed AllowedCountries) Equal(other AllowedCountries) bool {
	return slices.Equal(slices.Sorted(slices.Values(allowed)), slices.Sorted(slices.Values(other)))
}

// Check returns a text for the client if the list does not allow to, a phone number or a WhatsApp
// user ID. A list allows no number whose country is unknown, such as a satellite phone's.
func (allowed AllowedCountries) Check(to string) (violation string) {
	if len(allowed) == 0 {
		return ""
	}
	switch country := CountryOf(to); {
	case slices.Contains(allowed, country):
		return ""
	case phonenumbers.GetSupportedRegions()[country]:
		return "must be in one of the provider's allowed countries, but is in " + country
	}
	return "must be in one of the provider's allowed countries, but is in no known country"
}

// CheckDelivery is like Check, but returns the error for Channel.Send. Channels check each attempt,
// so that a list that is set during an attack also stops the messages that are already waiting.
func (allowed AllowedCountries) CheckDelivery(m *message.Message) error {
	violation := allowed.Check(m.To)
	if violation == "" {
		return nil
	}
	return Classification{Outcome: OutcomePermanentFailure}.
		WithReason("country_not_allowed", "The recipient "+violation+".").ToErrorWithoutResponse(nil)
}

// CountryOf returns the country code of a phone number or a WhatsApp user ID. If the country is
// unknown, the result is not the code of any country.
func CountryOf(to string) string {
	if message.IsWhatsAppUserID(to) {
		return to[:2]
	}
	number, err := phonenumbers.Parse(to, "")
	if err != nil {
		return ""
	}
	return phonenumbers.GetRegionCodeForNumber(number)
}
