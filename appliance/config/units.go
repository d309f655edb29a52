package config

import (
	"errors"
	"fmt"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
	"time"

	"forebay/wal/message"
)

// Binary size units.
const (
	KiB message.Size = 1 << 10
	MiB message.Size = 1 << 20
	GiB message.Size = 1 << 30
	TiB message.Size = 1 << 40
)

const day = 24 * time.Hour

var (
	hoursMinutesSecondsPattern = regexp.MustCompile(`^(\d{1,5}):([0-5]\d):([0-5]\d(?:\.\d{1,9})?)$`)
	daysPattern                = regexp.MustCompile(`^(\d{1,5})d(.*)$`)
)

// ParseDuration parses a duration in Go syntax (100ms, 1h30m), optionally with leading days
// (1d12h), or as hh:mm:ss.fff. It rejects negative durations.
func ParseDuration(text string) (total time.Duration, err error) {
	rest := hoursMinutesSecondsPattern.ReplaceAllString(text, "${1}h${2}m${3}s")
	if m := daysPattern.FindStringSubmatch(rest); m != nil {
		n, _ := strconv.Atoi(m[1])
		total, rest = time.Duration(n)*day, m[2]
	}
	if rest != "" || (total == 0 && text != "0d") {
		var d time.Duration
		if d, err = time.ParseDuration(rest); err == nil && strings.ContainsAny(rest[:1], "+-") {
			err = errors.New("signed")
		}
		total += d
	}
	switch {
	case err == nil && total >= 0:
		return total, nil
	case text != "" && strings.Trim(text, "0123456789.") == "":
		return 0, fmt.Errorf("missing a unit, for example %ss", text)
	}
	return 0, errors.New("not a duration; use a form such as 100ms, 30s, 24h, 90d or 00:01:30.500")
}

// FormatDuration formats d for ParseDuration, omitting trailing zero units: "90d", "1h30m",
// "100ms".
func FormatDuration(d time.Duration) string {
	if d > day && d%day == 0 {
		return strconv.FormatInt(int64(d/day), 10) + "d"
	}
	text := d.String()
	if strings.HasSuffix(text, "m0s") {
		text = strings.TrimSuffix(text, "0s")
	}
	if strings.HasSuffix(text, "h0m") {
		text = strings.TrimSuffix(text, "0m")
	}
	return text
}

// parseFraction parses a decimal such as 0.85. It also accepts false as 0 and true as 1.
func parseFraction(text string) (float64, error) {
	switch text {
	case "false":
		return 0, nil
	case "true":
		return 1, nil
	}
	x, err := strconv.ParseFloat(text, 64)
	if err != nil || strings.Trim(text, "0123456789.") != "" {
		return 0, errors.New("not a number; use a decimal such as 0.85")
	}
	return x, nil
}

// parseNetwork parses a CIDR prefix. A bare IP address is treated as a prefix that contains only
// that address.
func parseNetwork(text string) (netip.Prefix, error) {
	if addr, err := netip.ParseAddr(text); err == nil {
		return netip.PrefixFrom(addr, addr.BitLen()), nil
	}
	p, err := netip.ParsePrefix(text)
	if err != nil {
		err = errors.New("not a network; use CIDR notation, for example 10.0.0.0/8")
	}
	return p, err
}
