package message

import (
	"bufio"
	"net/http"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

// invisibleChars are invisible characters that are often copied along with an address.
var invisibleChars = []string{" ", "\t", "\r\n", "\u00a0", "\u00ad", "\u061c", "\u180e", "\u2000", "\u200b", "\u200c",
	"\u200d", "\u200e", "\u200f",
	"\u2028", "\u202a", "\u202c", "\u202f", "\u2060", "\u2066", "\u2069", "\u3000", "\u3164", "\ufe0f", "\ufeff"}

// TestInvisibleCharsAreTrimmedOrRejected checks how every kind of address treats invisible
// characters. At the start or end of an address, they are trimmed. Anywhere else, they make the
// address invalid.
func TestInvisibleCharsAreTrimmedOrRejected(t *testing.T) {
	t.Parallel()
	inputKinds := []struct {
		beforeChar, afterChar string
		problem               func(string) string
	}{
		{"+49151", "12345678", CheckPhoneNumber},
		{"ann", "a@example.org", func(s string) string { _, _, p := ParseEmail(s); return p }},
		{"anna@exa", "mple.org", func(s string) string { _, _, p := ParseEmail(s); return p }},
		{"https://exa", "mple.org/", func(s string) string { _, p := ParseWebhookURL(s, false); return p }},
		{"https://example.org/a", "b?c", func(s string) string { _, p := ParseWebhookURL(s, false); return p }},
		{"https://example.org/a?b=", "c", func(s string) string { _, p := ParseWebhookURL(s, false); return p }},
	}
	for _, kind := range inputKinds {
		for _, c := range invisibleChars {
			cleanAddress := kind.beforeChar + kind.afterChar
			if got := TrimAddress(c + c + cleanAddress + c); got != cleanAddress || kind.problem(got) != "" {
				t.Errorf("%+q around %s: got %+q, %q", c, cleanAddress, got, kind.problem(got))
			}
			problem := kind.problem(kind.beforeChar + c + kind.afterChar)
			if !strings.Contains(problem, "invisible") && !strings.Contains(problem, "space") {
				t.Errorf("%+q in %s: got %q", c, cleanAddress, problem)
			}
		}
	}
}

func TestParseEmail(t *testing.T) {
	t.Parallel()
	label := strings.Repeat("a", 63)
	for text, want := range map[string]string{
		"a@example.org":                          "a@example.org",
		"a.b+c@EXAMPLE.org":                      "a.b+c@example.org",
		"ä@müller.example":                       "ä@xn--mller-kva.example",
		"a@example":                              "",
		"a@b@example.org":                        "",
		`"a b"@example.org`:                      "",
		"a..b@example.org":                       "a..b@example.org",
		".a.@example.org":                        ".a.@example.org",
		`"a..b"@example.org`:                     "a..b@example.org",
		"a/b=c@example.org":                      "a/b=c@example.org",
		"..@example.org":                         "",
		`"@example.org`:                          "",
		`""@example.org`:                         "",
		`"a\"b"@example.org`:                     "",
		`"a,b"@example.org`:                      "",
		"a@[127.0.0.1]":                          "",
		"a@127.0.0.1":                            "",
		"a@exa_mple.org":                         "",
		"a@-example.org":                         "",
		"a@example..org":                         "",
		"a\x00@example.org":                      "",
		"Anna <a@example.org>":                   "",
		"mailto:a@example.org":                   "",
		"a@example.org,b@c.de":                   "",
		strings.Repeat("a", 65) + "@example.org": "",
		"a@" + label + "." + label + "." + label + ".o": "a@" + label + "." + label + "." + label + ".o",
		"a@" + strings.Repeat(label+".", 4) + "org":     "",
		"": "",
	} {
		got, utf8Local, problem := ParseEmail(text)
		if got != want || (problem == "") != (want != "") || utf8Local != strings.HasPrefix(want, "ä") {
			t.Errorf("%q: got %q, %v, %q, want %q", text, got, utf8Local, problem, want)
		}
	}
}

func TestParseWebhookURL(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"https://x.example":                         "https://x.example",
		"HTTPS://X.Example.:0443/a":                 "https://x.example:443/a",
		"https://x.example:/":                       "https://x.example/",
		"https://x.example:65535/a?b#c":             "https://x.example:65535/a?b",
		"https://[2001:DB8::1]:443/":                "https://[2001:db8::1]:443/",
		"https://[::ffff:192.0.2.1]/":               "https://192.0.2.1/",
		"https://bücher.example/ä?ö=ü":              "https://xn--bcher-kva.example/%C3%A4?%C3%B6=%C3%BC",
		`https://x.example/a?b[]="{1}"|2`:           "https://x.example/a?b[]=%22%7B1%7D%22%7C2",
		"https://x.example/a%2Fb?c=%20+d":           "https://x.example/a%2Fb?c=%20+d",
		"https://a_b.internal/":                     "https://a_b.internal/",
		"https://x.example:0/":                      "",
		"https://x.example:65536/":                  "",
		"https://x.example:99999999999":             "",
		"https://u:p@x.example/":                    "",
		"https://u@x.example/":                      "",
		"https:///x":                                "",
		"https://:443/x":                            "",
		"https:x.example":                           "",
		"//x.example/":                              "",
		"x.example/hook":                            "",
		"http://x.example/":                         "",
		"ftp://x.example/":                          "",
		"https://x.example/?name=Jane Doe":          "",
		"https://x.example/\x01":                    "",
		"https://x.example/?a=\x7f":                 "",
		"https://x.example/100%":                    "",
		"https://x.example/?a=100%":                 "",
		"https://x..example/":                       "",
		"https://x.example\\@y.example/":            "",
		"https://127.1/":                            "",
		"https://[fe80::1%25eth0]/":                 "",
		"https://" + strings.Repeat("a", 64) + ".o": "",

		"https://x.example/" + strings.Repeat("a", MaxWebhookURLLen): "",
		"": "",
	} {
		got := ""
		u, problem := ParseWebhookURL(text, false)
		if u != nil {
			got = u.String()
		}
		if got != want || (problem == "") != (want != "") {
			t.Errorf("%q: got %q, %q, want %q", text, got, problem, want)
		}
	}
	if _, problem := ParseWebhookURL("http://x.example/", true); problem != "" {
		t.Error(problem)
	}
}

// TestAcceptedWebhookURLYieldsValidRequest checks that every accepted URL produces an HTTP request
// with a single ASCII request line. A server that parses the request must get the URL's original
// host and query.
func TestAcceptedWebhookURLYieldsValidRequest(t *testing.T) {
	t.Parallel()
	part := rapid.StringOf(rapid.OneOf(rapid.Rune(), rapid.SampledFrom([]rune(" \t\r\n%/?#[]{}\"\\@:a1"))))
	testenv.CheckProperty(t, func(t *rapid.T) {
		u, problem := ParseWebhookURL("https://x.example"+
			rapid.SampledFrom([]string{"/", "/a?", "?", "/a#"}).Draw(t, "prefix")+part.Draw(t, "rest"), false)
		if problem != "" {
			t.Skip(problem)
		}
		r, err := http.NewRequest(http.MethodPost, u.String(), nil)
		if err != nil {
			t.Fatal(err)
		}
		var requestText strings.Builder
		if err := r.Write(&requestText); err != nil {
			t.Fatal(err)
		}
		line, _, _ := strings.Cut(requestText.String(), "\r\n")
		if strings.Count(line, " ") != 2 || !isASCII(line) {
			t.Fatalf("request line %q", line)
		}
		got, err := http.ReadRequest(bufio.NewReader(strings.NewReader(requestText.String())))
		if err != nil || got.Host != "x.example" || got.URL.RawQuery != u.RawQuery {
			t.Fatalf("ReadRequest returned %v, %v", got, err)
		}
		if reparsed, problem := ParseWebhookURL(u.String(), false); problem != "" || reparsed.String() != u.String() {
			t.Fatalf("parsing %s again: got %s, problem %q", u, reparsed, problem)
		}
	})
}

func TestSplitDisplayName(t *testing.T) {
	const rejected = "rejected"
	for text, want := range map[string]string{
		"ann@example.org":                                               "",
		"<ann@example.org>":                                             "",
		" Ann  Example < ann@example.org > ":                            "Ann Example",
		"Ann (Sales) Example <ann@example.org>":                         "Ann (Sales) Example",
		"Example, Ann <ann@example.org>":                                "Example, Ann",
		`"Ann \"<3\" Example" <ann@example.org>`:                        `Ann "<3" Example`,
		`"bob@example.org, or" <ann@example.org>`:                       "bob@example.org, or",
		"ann@example.org <ann@example.org>":                             "ann@example.org",
		"Änne Größe <ann@example.org>":                                  "Änne Größe",
		"=?utf-8?q?=C3=84nne?= <ann@example.org>":                       "Änne",
		"Dr.\u00a0Meier, Anna <ann@example.org>":                        "Dr. Meier, Anna",
		"山田\u3000(営業) <ann@example.org>":                                "山田 (営業)",
		"علی\u200cرضا, فروش <ann@example.org>":                          "علی\u200cرضا, فروش",
		"Ann\u0085, Sales <ann@example.org>":                            rejected,
		"bob@example.org, Ann <ann@example.org>":                        rejected,
		"Bob <bob@example.org>, Ann <ann@example.org>":                  rejected,
		"Ann\r\nBcc: eve <ann@example.org>":                             rejected,
		"=?utf-8?q?Ann=0D=0ABcc=3A?= <ann@example.org>":                 rejected,
		`"=?utf-8?q?Ann=0D=0ABcc=3A?=" <ann@example.org>`:               rejected,
		"=?utf-8?q?=FF?= <ann@example.org>":                             rejected,
		strings.Repeat("n", maxDisplayNameLen+1) + " <ann@example.org>": rejected,
	} {
		name, address, problem := SplitDisplayName(text)
		if problem != "" {
			name = rejected
		}
		if name != want || address != "ann@example.org" {
			t.Errorf("%q: got %q, %q, %q; want %q", text, name, address, problem, want)
		}
	}
}

// TestParseMailboxWithTrailingComment checks that input with a comment after the address is parsed
// according to RFC 5322.
func TestParseMailboxWithTrailingComment(t *testing.T) {
	parsed, err := ParseMailbox("Ann (Sales) <ann@example.org> (at work)")
	if err != nil || parsed.Address != "ann@example.org" {
		t.Errorf("got %v, %v", parsed, err)
	}
}

// The parsers that take the time also allocate memory, which a test can count on any machine.
func TestOverlongAddressesAreRejectedBeforeTheyAreParsed(t *testing.T) {
	label := strings.Repeat("中", maxLabelLen+1)
	manyLabels, manyWords := "a@"+strings.Repeat("中.", 1000)+"org", strings.Repeat("a ", 2000)+"<a@b.example>"
	for name, isRejected := range map[string]func() bool{
		"address": func() bool { _, _, problem := ParseEmail(manyLabels); return problem != "" },
		"label":   func() bool { return toASCIIHostName(label) == "" },
		"name":    func() bool { _, _, problem := SplitDisplayName(manyWords); return problem != "" },
	} {
		if n := testing.AllocsPerRun(10, func() { isRejected() }); n > 2 || !isRejected() {
			t.Errorf("%s: %v allocations, rejected: %t", name, n, isRejected())
		}
	}
	valid := "a@" + strings.Repeat(strings.Repeat("中", 40)+"。", 4) + "org"
	if _, _, problem := ParseEmail(valid); problem != "" {
		t.Errorf("long labels with ideographic dots: %s", problem)
	}
}
