package web

import (
	"fmt"
	"strings"
	"testing"
)

// TestEveryBrandColorIsReadable checks the contrast of buttons and text for a grid of 4096 brand
// colors. A color that is already readable must not be changed.
func TestEveryBrandColorIsReadable(t *testing.T) {
	if got := fmt.Sprintf("%.2f", contrastRatio(color{0x76, 0x76, 0x76}, white)); got != "4.54" {
		t.Errorf("contrast of #767676 on white = %s, want 4.54", got)
	}
	for i := range 16 * 16 * 16 {
		c := color{uint8(i>>8) * 17, uint8(i>>4&15) * 17, uint8(i&15) * 17}
		if contrastRatio(c, c.contrastingTextColor()) < minContrastRatio {
			t.Errorf("button label on %v has too little contrast", c)
		}
		for _, background := range []color{lightBackground, darkBackground} {
			text := c.adjustedForContrast(background)
			if contrastRatio(text, background) < minContrastRatio ||
				contrastRatio(c, background) >= minContrastRatio && text != c {
				t.Errorf("%v.readableOn(%v) = %v, want a readable color, unchanged if it already was readable",
					c, background, text)
			}
		}
	}
	css := string(mustLoadAsset(portalFiles, "portal/portal.css").body)
	if !strings.Contains(css, "--inset: "+lightBackground.String()) ||
		!strings.Contains(css, "--inset: "+darkBackground.String()) {
		t.Error("--inset in portal.css does not match lightBackground and darkBackground")
	}
}
