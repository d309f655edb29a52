package gateway

import (
	"strings"
	"testing"

	"github.com/nyaruka/phonenumbers"
)

func TestRecipientMustBeSingleAndCanonical(t *testing.T) {
	for _, c := range []struct {
		format     RecipientFormat
		normalized map[string]string // the valid recipients, each with the result of Parse
		invalid    []string
	}{{
		format:     RecipientFormat{Kind: "phone"},
		normalized: map[string]string{"+4915112345678": "+4915112345678", "+390236618300": "+390236618300"},
		invalid: []string{
			"+4915112345678,+4915112345679", "+4915112345678 +4915112345679", "+4915112345678+4915112345679",
			"4915112345678", "004915112345678", "015112345678", "+49 151 12345678", "+49-151-12345678",
			"tel:+4915112345678", "whatsapp:+4915112345678", "+4915112345678;ext=1", "+４９15112345678",
			"+49015112345678", "+4407700900000", "+115017122661", "+5215512345678", "+0001",
		},
	}, {
		format:     RecipientFormat{Kind: "phone", Pattern: `\+49.*|\+43.*`},
		normalized: map[string]string{"+4915112345678": "+4915112345678"},
		invalid:    []string{"+15017122661"},
	}, {
		format: RecipientFormat{Kind: "email"},
		normalized: map[string]string{
			"Ann@Bücher.example": "Ann@xn--bcher-kva.example", `"ann"@example.org`: "ann@example.org",
		},
		invalid: []string{
			"ann@example.org,bob@example.org", "ann@example.org bob@example.org", "Ann <ann@example.org>", "ann",
		},
	}, {
		format:     RecipientFormat{Kind: "id"},
		normalized: map[string]string{"dQw4:APA91b-x_Y": "dQw4:APA91b-x_Y"},
		invalid:    []string{"", "a,b", "a;b", "a b", "a|b", `a"b`, "a\nb", "ａ", strings.Repeat("a", 1025)},
	}, {
		format:     RecipientFormat{Kind: "id", Pattern: "[1-9][0-9]*|me"},
		normalized: map[string]string{"4711": "4711", "me": "me"},
		invalid:    []string{"04711", "4711x", "some", "ME"},
	}} {
		parser, err := NewRecipientParser(c.format)
		if err != nil {
			t.Fatal(err)
		}
		for to, want := range c.normalized {
			if got, violation := parser.Parse(to); got != want || violation != "" {
				t.Errorf("%v: %q: got %q, %q; want %q", c.format, to, got, violation, want)
			}
		}
		for _, to := range c.invalid {
			if _, violation := parser.Parse(to); violation == "" {
				t.Errorf("%v: %q is accepted", c.format, to)
			}
		}
	}
}

// The check for a national prefix must not reject a real number. The examples come from the
// metadata of libphonenumber.
func TestMobileNumberOfEveryRegionIsAccepted(t *testing.T) {
	for region := range phonenumbers.GetSupportedRegions() {
		example := phonenumbers.GetExampleNumberForType(region, phonenumbers.MOBILE)
		if example == nil {
			continue
		}
		number := phonenumbers.Format(example, phonenumbers.E164)
		if violation := checkPhoneNumber(number); violation != "" {
			t.Errorf("%s: %s %s", region, number, violation)
		}
	}
}
