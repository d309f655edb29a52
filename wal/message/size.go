package message

import (
	"errors"
	"math"
	"strconv"
	"strings"
)

// Size is a number of bytes. Its text form uses binary units, for example 256KiB.
type Size int64

// AutoSize, written as "auto", lets Forebay choose the size.
const AutoSize Size = -1

var sizeUnits = []struct {
	suffix       string
	bytesPerUnit Size
}{{"TiB", 1 << 40}, {"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}, {"", 1}}

// String formats the size with the largest unit that divides it evenly, for example "256KiB".
func (s Size) String() string {
	if s == AutoSize {
		return "auto"
	}
	for _, u := range sizeUnits {
		if s != 0 && s%u.bytesPerUnit == 0 {
			return strconv.FormatInt(int64(s/u.bytesPerUnit), 10) + u.suffix
		}
	}
	return "0"
}

func (s Size) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText accepts "auto" in addition to the forms that ParseSize accepts.
func (s *Size) UnmarshalText(text []byte) (err error) {
	if string(text) == "auto" {
		*s = AutoSize
		return nil
	}
	*s, err = ParseSize(string(text))
	return err
}

// ParseSize parses a non-negative integer with an optional unit: KiB, MiB, GiB or TiB.
func ParseSize(text string) (Size, error) {
	for _, u := range sizeUnits {
		digits, ok := strings.CutSuffix(text, u.suffix)
		if !ok {
			continue
		}
		n, err := strconv.ParseUint(strings.TrimSuffix(digits, " "), 10, 63)
		if errors.Is(err, strconv.ErrRange) ||
			(err == nil && n > math.MaxInt64/uint64(u.bytesPerUnit)) {
			return 0, errors.New("size is too large")
		}
		if err == nil {
			return Size(n) * u.bytesPerUnit, nil
		}
		break
	}
	return 0, errors.New("invalid size; use a whole number of bytes, KiB, MiB, GiB or TiB, for " +
		"example 256KiB")
}
