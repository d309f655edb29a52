package web

import (
	"cmp"
	"fmt"
	"math"
)

// colour is red, green and blue, each from 0 to 255.
type colour [3]uint8

var (
	black, white = colour{}, colour{255, 255, 255}
	// The grounds in portal.css on which the platform's colour is hardest to read.
	lightGround, darkGround = colour{0xf1, 0xf2, 0xf5}, colour{0x22, 0x25, 0x2c}
)

const (
	plainColour = "#3b5bdb" // of a platform that names none
	readable    = 4.5       // the contrast that WCAG 2.2 asks of text (1.4.3)
)

// theme returns the style sheet with a platform's colour. Whatever that is, all can be read: as
// text it is made as much darker or lighter as needed, and buttons have black or white on it.
func theme(text string) string {
	var brand colour
	_, _ = fmt.Sscanf(cmp.Or(text, plainColour), "#%02x%02x%02x", &brand[0], &brand[1], &brand[2])
	dark, light := brand.readableOn(lightGround), brand.readableOn(darkGround)
	const rule = ":root { --accent: %v; --brand: %v; --brand-ink: %v; }"
	return fmt.Sprintf(rule+"\n@media (prefers-color-scheme: dark) { "+rule+" }\n",
		dark, brand, brand.ink(), light, light, light.ink())
}

func (c colour) String() string { return fmt.Sprintf("#%02x%02x%02x", c[0], c[1], c[2]) }

// ink returns black or white, whichever is better to read on c.
func (c colour) ink() colour {
	if contrast(c, white) >= readable {
		return white
	}
	return black
}

// readableOn mixes c with the ink for a ground until it can be read there.
func (c colour) readableOn(ground colour) colour {
	mixed, ink := c, ground.ink()
	for percent := 1; percent <= 100 && contrast(mixed, ground) < readable; percent++ {
		for i := range mixed {
			mixed[i] = uint8((int(c[i])*(100-percent) + int(ink[i])*percent) / 100)
		}
	}
	return mixed
}

func contrast(a, b colour) float64 {
	x, y := a.luminance()+0.05, b.luminance()+0.05
	return max(x, y) / min(x, y)
}

// luminance is as WCAG 2.2 defines it.
func (c colour) luminance() (sum float64) {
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
