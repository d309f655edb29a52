package web

import (
	"fmt"
	"strings"
	"testing"
)

// TestAnyColourCanBeRead, and one that can be read as it is stays as it is.
func TestAnyColourCanBeRead(t *testing.T) {
	if got := fmt.Sprintf("%.2f", contrast(colour{0x76, 0x76, 0x76}, white)); got != "4.54" {
		t.Errorf("the contrast of #767676 on white is %s, want 4.54", got)
	}
	for i := range 16 * 16 * 16 {
		c := colour{uint8(i>>8) * 17, uint8(i>>4&15) * 17, uint8(i&15) * 17}
		if contrast(c, c.ink()) < readable {
			t.Errorf("a button in %v cannot be read", c)
		}
		for _, ground := range []colour{lightGround, darkGround} {
			text := c.readableOn(ground)
			if contrast(text, ground) < readable || contrast(c, ground) >= readable && text != c {
				t.Errorf("%v on %v becomes %v", c, ground, text)
			}
		}
	}
	css := string(embedded(portalFiles, "portal/portal.css").body)
	if !strings.Contains(css, "--well: "+lightGround.String()) || !strings.Contains(css, "--well: "+darkGround.String()) {
		t.Error("the style sheet has other grounds than those for which colours are made")
	}
}
