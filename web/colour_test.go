package web

import (
	"fmt"
	"strings"
	"testing"
)

// TestAnyColourCanBeRead, and one that can be read as it is stays as it is.
func TestAnyColourCanBeRead(t *testing.T) {
	if got := fmt.Sprintf("%.2f", contrastRatio(color{0x76, 0x76, 0x76}, white)); got != "4.54" {
		t.Errorf("the contrast of #767676 on white is %s, want 4.54", got)
	}
	for i := range 16 * 16 * 16 {
		c := color{uint8(i>>8) * 17, uint8(i>>4&15) * 17, uint8(i&15) * 17}
		if contrastRatio(c, c.textColor()) < minContrastRatio {
			t.Errorf("a button in %v cannot be read", c)
		}
		for _, ground := range []color{lightBackground, darkBackground} {
			text := c.readableOn(ground)
			if contrastRatio(text, ground) < minContrastRatio || contrastRatio(c, ground) >= minContrastRatio && text != c {
				t.Errorf("%v on %v becomes %v", c, ground, text)
			}
		}
	}
	css := string(mustLoadAsset(portalFiles, "portal/portal.css").body)
	if !strings.Contains(css, "--well: "+lightBackground.String()) || !strings.Contains(css, "--well: "+darkBackground.String()) {
		t.Error("the style sheet has other grounds than those for which colours are made")
	}
}
