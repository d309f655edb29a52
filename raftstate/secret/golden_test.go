package secret

import (
	"strings"
	"testing"

	"forebay/appliance/test/testenv/golden"
	"forebay/wal/compat"
)

func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		const url URL = "https://example.org/path"
		encrypted, err := newKeyring("1").Encrypt(url.Text())
		if err != nil {
			t.Fatal(err)
		}
		// The ciphertext is random, so only its length is recorded.
		masked := encrypted[:headerLength] + Text(strings.Repeat("x", len(encrypted)-headerLength))
		g.Value("encrypted URL", url.WithText(masked))
	})
}
