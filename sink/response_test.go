package sink_test

import (
	"strings"
	"testing"
	"unicode/utf8"

	"forebay/sink"
)

func TestSummarizeRedactsAndTruncates(t *testing.T) {
	for _, c := range []struct{ text, want string }{
		{"550 5.1.1 <a@b.example>: unknown\r\n\x00 user", "550 5.1.1 <…>: unknown user"},
		{"\xff", "\uFFFD"},
	} {
		if got := sink.SummarizeResponse(c.text, "a@b.example", ""); got != c.want {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
	longResponse := ""
	for range 200 {
		longResponse += "ä€"
	}
	if got := sink.SummarizeResponse(longResponse); len(got) > 300 || len(got) < 290 {
		t.Errorf("got %d bytes, want 290 to 300", len(got))
	}
}

// TestExcerptSanitizesAndTruncates checks that an untrusted response is reduced to short, safe
// text.
func TestExcerptSanitizesAndTruncates(t *testing.T) {
	for in, want := range map[string]string{
		"":                            "",
		" a\r\nb\tc\n\n":              "a\nb c",
		"\x1b[31mred\x00\x07":         "[31mred",
		"a\u202eb\u200f\xff\xfec":     "abc",
		"token s3cret, again s3cret":  "token …, again …",
		"<script>alert(1)</script> ü": "<script>alert(1)</script> ü",
	} {
		if got := sink.SanitizedExcerpt(in, "s3cret", ""); got != want {
			t.Errorf("%q became %q, want %q", in, got, want)
		}
	}
	for _, long := range []string{
		strings.Repeat("x", 5000), strings.Repeat("ü", 5000), "x" + strings.Repeat("ü", 5000),
	} {
		if got := sink.SanitizedExcerpt(long); len(got) > sink.MaxExcerptBytes || len(got) < sink.MaxExcerptBytes-1 ||
			!utf8.ValidString(got) {
			t.Errorf("%.10s… became %d bytes", long, len(got))
		}
	}
}
