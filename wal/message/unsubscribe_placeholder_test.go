package message

import (
	"strings"
	"testing"
)

func TestUnsubscribePlaceholderIsFoundInEachSpelling(t *testing.T) {
	for text, want := range map[string]string{
		"":                                        "",
		"a {{  unsubscribe_url }} b":              "a * b",
		`href="%7B%7Bunsubscribe_url%7D%7D"`:      `href="*"`,
		"%7b%7b%20unsubscribe_url%20%7d%7d":       "*",
		"{{unsubscribe_url {{unsubscribe_url}}":   "{{unsubscribe_url *",
		"{unsubscribe_url}} {{unsubscribe_urls}}": "{unsubscribe_url}} {{unsubscribe_urls}}",
		strings.Repeat(UnsubscribePlaceholder, 3): "**" + UnsubscribePlaceholder,
	} {
		if got := strings.Join(SplitAtUnsubscribePlaceholders(text, 2), "*"); got != want {
			t.Errorf("%s: got %s, want %s", text, got, want)
		}
	}
}
