package email

import (
	"fmt"
	"strings"
	"testing"
)

func TestFromMustBeOwnOrAllowedAddress(t *testing.T) {
	s := Settings{From: "Shop <shop@example.org>", AllowedFrom: []string{"Desk@example.org"}}
	accountEntries := []string{"acme.example", "Bücher.example", "", "*.wild.example"}
	for want, cases := range map[bool][]string{
		true: {"shop@example.org", "Ann via Shop <SHOP@Example.ORG>", "desk@example.org",
			"any@ACME.example", "a@bücher.example", "a@xn--bcher-kva.example"},
		false: {"", "acme.example", "other@example.org", "shop+tag@example.org",
			"a@mail.acme.example", "a@notacme.example", "a@acme.example.evil.example",
			"a@x.wild.example", "a@bucher.example",
			"a@\u0430cme.example",   // a Cyrillic letter
			"des\u212a@example.org", // the Kelvin sign, whose lowercase form is k
			"shop@example.org <a@evil.example>", `"a@acme.example"@evil.example`,
			`"a@evil.example"@acme.example`, "a@evil.example@acme.example",
			"a@evil.example, a@acme.example", "a@evil.example, <a@acme.example>",
			"<a@evil.example> <a@acme.example>", "<@evil.example:a@acme.example>",
			"=?utf-8?q?a=40evil.example=00?=@acme.example", "A\r\nFrom: e <a@acme.example>"},
	} {
		for _, from := range cases {
			if got := s.AllowsFrom(from, accountEntries); got != want {
				t.Errorf("%q: got %v, want %v", from, got, want)
			}
		}
	}
}

func TestSenderIsOneAddress(t *testing.T) {
	for _, text := range []string{"sales@example.org, Support <help@example.org>",
		"sales@example.org; Support <help@example.org>", "sales@example.org, help@example.org",
		"Sales <sales@example.org>, Support <help@example.org>"} {
		if got, err := ParseSender(text); !strings.Contains(fmt.Sprint(err), "more than one address") {
			t.Errorf("%q: got %v, %v", text, got, err)
		}
	}
	for text, wantName := range map[string]string{
		"Acme, Inc. <help@example.org>":                   "Acme, Inc.",
		`"sales@example.org, Support" <help@example.org>`: "sales@example.org, Support",
	} {
		if got, err := ParseSender(text); err != nil || got.Name != wantName {
			t.Errorf("%q: got %v, %v", text, got, err)
		}
	}
}
