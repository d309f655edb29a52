package message

import (
	"errors"
	"math"
	"strconv"
	"strings"
)

// Size is a number of bytes. As a text, it is such as 256KiB.
type Size int64

const AutoSize Size = -1 // stands for one that the appliance chooses

var sizeUnits = []struct {
	suffix string
	factor Size
}{{"TiB", 1 << 40}, {"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}, {"", 1}}

// String returns the size in the largest unit that divides it: "256KiB".
func (s Size) String() string {
	if s == AutoSize {
		return "auto"
	}
	for _, u := range sizeUnits {
		if s != 0 && s%u.factor == 0 {
			return strconv.FormatInt(int64(s/u.factor), 10) + u.suffix
		}
	}
	return "0"
}

func (s Size) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

func (s *Size) UnmarshalText(text []byte) (err error) {
	if string(text) == "auto" {
		*s = AutoSize
		return nil
	}
	*s, err = ParseSize(string(text))
	return err
}

func ParseSize(text string) (Size, error) {
	for _, u := range sizeUnits {
		digits, ok := strings.CutSuffix(text, u.suffix)
		if !ok {
			continue
		}
		n, err := strconv.ParseUint(strings.TrimSuffix(digits, " "), 10, 63)
		if errors.Is(err, strconv.ErrRange) || err == nil && n > math.MaxInt64/uint64(u.factor) {
			return 0, errors.New("too large for a size")
		}
		if err == nil {
			return Size(n) * u.factor, nil
		}
		break
	}
	return 0, errors.New("not a size; write bytes or a whole number of KiB, MiB, GiB or TiB, " +
		"for example 256KiB")
}
