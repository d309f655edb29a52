package web

import (
	"cmp"
	"fmt"
	"math"
)

// color is red, green and blue, each from 0 to 255.
type color [3]uint8

var (
	black, white = color{}, color{255, 255, 255}
	// The grounds in portal.css on which the platform's colour is hardest to read.
	lightBackground, darkBackground = color{0xf1, 0xf2, 0xf5}, color{0x22, 0x25, 0x2c}
)

const (
	defaultBrandColor = "#3b5bdb" // of a platform that names none
	minContrastRatio  = 4.5       // the contrast that WCAG 2.2 asks of text (1.4.3)
)

// themeCSS returns the style sheet with a platform's colour. Whatever that is, all can be read: as
// text it is made as much darker or lighter as needed, and buttons have black or white on it.
func themeCSS(brandHex string) string {
	var brand color
	_, _ = fmt.Sscanf(cmp.Or(brandHex, defaultBrandColor), "#%02x%02x%02x", &brand[0], &brand[1], &brand[2])
	dark, light := brand.readableOn(lightBackground), brand.readableOn(darkBackground)
	const rule = ":root { --accent: %v; --brand: %v; --brand-ink: %v; }"
	return fmt.Sprintf(rule+"\n@media (prefers-color-scheme: dark) { "+rule+" }\n",
		dark, brand, brand.textColor(), light, light, light.textColor())
}

func (c color) String() string { return fmt.Sprintf("#%02x%02x%02x", c[0], c[1], c[2]) }

// textColor returns black or white, whichever is better to read on c.
func (c color) textColor() color {
	if contrastRatio(c, white) >= minContrastRatio {
		return white
	}
	return black
}

// readableOn mixes c with the ink for a ground until it can be read there.
func (c color) readableOn(background color) color {
	mixed, target := c, background.textColor()
	for percent := 1; percent <= 100 && contrastRatio(mixed, background) < minContrastRatio; percent++ {
		for i := range mixed {
			mixed[i] = uint8((int(c[i])*(100-percent) + int(target[i])*percent) / 100)
		}
	}
	return mixed
}

func contrastRatio(a, b color) float64 {
	x, y := a.luminance()+0.05, b.luminance()+0.05
	return max(x, y) / min(x, y)
}

// luminance is as WCAG 2.2 defines it.
func (c color) luminance() (sum float64) {
	for i, weight := range []float64{0.2126, 0.7152, 0.0722} {
		v := float64(c[i]) / 255
		if v <= 0.04045 {
			sum += weight * v / 12.92
		} else {
			sum += weight * math.Pow((v+0.055)/1.055, 2.4)
		}
	}
	return sum
}
