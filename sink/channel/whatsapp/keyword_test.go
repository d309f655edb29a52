package whatsapp_test

import (
	"slices"
	"testing"

	"forebay/sink/channel/whatsapp"
)

func TestSpellingsAreTheSameFromEitherSide(t *testing.T) {
	for _, want := range [][]string{
		{"+5531988880001", "+553188880001"},
		{"+5215512345678", "+525512345678"},
		{"+5491123456789", "+541123456789"},
		{"+553132220001"},  // a landline in Brazil
		{"+5511932220001"}, // without its 9, this would be somebody's landline
		{"+4915112345678"},
		{"BR.1349120865530274191"},
	} {
		for _, to := range want {
			if got := whatsapp.Spellings(to); !slices.Equal(got, want) {
				t.Errorf("%s: got %q, want %q", to, got, want)
			}
			if failure := whatsapp.ValidateRecipient(to); failure != nil {
				t.Errorf("no message can go to %s: %s", to, failure.Message)
			}
		}
	}
}
