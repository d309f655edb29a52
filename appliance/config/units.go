package config

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"forebay/wal/message"
)

const (
	KiB message.Size = 1 << 10
	MiB message.Size = 1 << 20
	GiB message.Size = 1 << 30
	TiB message.Size = 1 << 40
)

const day = 24 * time.Hour

var (
	clockPattern = regexp.MustCompile(`^(\d{1,5}):([0-5]\d):([0-5]\d(?:\.\d{1,9})?)$`)
	daysPattern  = regexp.MustCompile(`^(\d{1,5})d(.*)$`)
)

// ParseDuration reads Go's form (100ms, 1h30m), also with days (1d12h), or hh:mm:ss.fff. The result
// is never negative.
func ParseDuration(text string) (total time.Duration, err error) {
	rest := clockPattern.ReplaceAllString(text, "${1}h${2}m${3}s")
	if m := daysPattern.FindStringSubmatch(rest); m != nil {
		n, _ := strconv.Atoi(m[1])
		total, rest = time.Duration(n)*day, m[2]
	}
	if rest != "" || total == 0 && text != "0d" {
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
		return 0, fmt.Errorf("without a unit; write for example %ss", text)
	}
	return 0, errors.New("not a duration; write for example 100ms, 30s, 24h, 90d or 00:01:30.500")
}

// FormatDuration returns d in a form that ParseDuration reads, without zero parts: "90d", "1h30m",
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

// parseFraction reads a fraction such as 0.85. It takes false for 0, and true for 1.
func parseFraction(text string) (float64, error) {
	switch text {
	case "false":
		return 0, nil
	case "true":
		return 1, nil
	}
	x, err := strconv.ParseFloat(text, 64)
	if err != nil || strings.Trim(text, "0123456789.") != "" {
		return 0, errors.New("not a number; write for example 0.85")
	}
	return x, nil
}

// parseNetwork reads a network. A single address counts as a network that has only this address.
func parseNetwork(text string) (netip.Prefix, error) {
	if at, err := netip.ParseAddr(text); err == nil {
		return netip.PrefixFrom(at, at.BitLen()), nil
	}
	p, err := netip.ParsePrefix(text)
	if err != nil {
		err = errors.New("not a network; write for example 10.0.0.0/8")
	}
	return p, err
}

// These match addresses that drivers read as they were meant. For others, drivers may show a part
// of the password.
var (
	databaseURL = regexp.MustCompile(strings.NewReplacer(
		"CHAR", `(?:[^/?#@\s%]|%[0-9A-Fa-f]{2})`,
		"HOST", `(?:\[[0-9A-Fa-f:.]+\]|(?:[^/?#@\s%:\[,]|%[0-9A-Fa-f]{2})*)(?::\d*)?`,
		"REST", `(?:[/?](?:[^#@\s%]|%[0-9A-Fa-f]{2})*)?`,
	).Replace(`^postgres(?:ql)?://(?:CHAR*@)?HOST(?:,HOST)*REST$`))
	// databasePairs matches pairs of keyword = value, as libpq reads them.
	databasePairs = regexp.MustCompile(
		`(?s)^\s*(?:[A-Za-z_.]+\s*=\s*(?:'(?:[^'\\]|\\.)*'|(?:\\.|[^\s\\'])(?:\\.|[^\s\\])*|)(?:\s+|$))+$`)
)

// databaseFault returns what is wrong with the address of a database, without quoting it, or "".
func databaseFault(address message.Secret) string {
	text := string(address)
	if text == "" || databaseURL.MatchString(text) || !strings.Contains(text, "://") && databasePairs.MatchString(text) {
		return ""
	}
	return "is not the address of a PostgreSQL database; write postgres://user:password@host:5432/database, and in user and " +
		"password %23 for #, %40 for @, %2F for /, %3A for :, %3F for ?, %25 for % and %20 for a space; or host=… dbname=…, " +
		"with a value that has spaces or quotes as 'it\\'s one'"
}

const maxSecret = 64 << 10 // the largest size of a secret file, in bytes

const databaseFile = "database.url_file"

// ReadSecrets reads the files named by the keys that end in _file, and checks that certificates and
// their keys match. It returns all problems at once; files of disabled channels may be missing.
func (c *Config) ReadSecrets(s Sources) error { return c.read(s, "") }

func (c *Config) ReadDatabaseURL(s Sources) error { return c.read(s, databaseFile) }

func (c *Config) read(s Sources, only string) error {
	var found Problems
	all := byKey(c)
	for _, l := range leaves(c) {
		if l.content == nil || l.value.String() == "" || !strings.HasPrefix(l.Key, only) {
			continue
		}
		text, err := "", error(nil)
		if pair, isCert := all[strings.Replace(l.Key, "cert", "key", 1)]; isCert && pair.Key != l.Key {
			text, err = readPair(l.value.String(), pair)
		} else {
			text, err = readSecret(l.value.String())
		}
		off := strings.HasPrefix(l.Key, "channels.email.") && !c.Channels.Email.Enabled ||
			strings.HasPrefix(l.Key, "channels.whatsapp.") && !c.Channels.WhatsApp.Enabled
		if err != nil {
			if !off {
				found = append(found, Problem{Key: l.Key, Message: err.Error(), Credential: IsCredential(err),
					Missing: l.tag.Get("vital") == ""})
			}
			continue
		}
		*l.content = message.Secret(text)
		if wrong := databaseFault(c.Database.URL); l.Key == databaseFile && wrong != "" {
			found = append(found, Problem{Key: l.Key, Message: fmt.Sprintf("the content of %s %s", l.value, wrong), Missing: true})
			c.Database.URL = ""
		}
	}
	return found.locate(s).err()
}

// IsCredential reports whether err means that one of systemd's credentials cannot be read. Only the
// service can read them.
func IsCredential(err error) bool {
	file, ok := errors.AsType[*fs.PathError](err)
	return ok && strings.HasPrefix(file.Path, "/run/credentials/") &&
		(errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission))
}

func readSecret(path string) (string, error) {
	content, err := os.ReadFile(path)
	text := strings.TrimRight(string(content), "\r\n")
	switch {
	case IsCredential(err):
		return "", fmt.Errorf("%w; systemd gives it to the service alone, from /etc/forebay/credentials, when that starts", err)
	case err != nil && !filepath.IsAbs(path): // the path is not quoted, because many write the secret itself here
		return "", errors.New("is not the path of a file that can be read; write the secret into a file, and its path here")
	case errors.Is(err, fs.ErrNotExist):
		return "", fmt.Errorf("%s does not exist; create it with the secret in it", path)
	case errors.Is(err, fs.ErrPermission):
		return "", fmt.Errorf("%s cannot be read by this user; change its owner or run as the service's user", path)
	case err != nil:
		return "", fmt.Errorf("read secret: %w", err)
	case text == "":
		return "", fmt.Errorf("%s is empty; write the secret into it", path)
	case len(text) > maxSecret || strings.ContainsAny(text, "\r\n\x00"):
		return "", fmt.Errorf("%s has more than one line, or a very long one; write only the secret into it", path)
	}
	return text, nil
}

// readPair returns a certificate with its key, so that a change of either is noticed.
func readPair(path string, of Leaf) (string, error) {
	cert, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}
	key, err := os.ReadFile(of.value.String())
	if err != nil {
		return "", err
	}
	if _, err := tls.X509KeyPair(cert, key); err != nil {
		return "", fmt.Errorf("cannot be used with %s: %w", of.Key, err)
	}
	return string(cert) + string(key), nil
}
