package config

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"forebay/wal/disk"
	"forebay/wal/message"
)

const maxSecretBytes = 64 << 10 // maximum size of a secret file

const databaseURLFileKey = "database.url_file"

// ReadSecrets loads the files named by the configuration keys that end in _file, and checks that
// each certificate matches its private key. It returns all failures in one error of type Problems.
// The files of disabled channels are allowed to be missing. A relative path or a variable that
// does not exist is redacted in c.
func (c *Config) ReadSecrets(s ValueSources) error {
	c.redactMissingSources()
	return c.readSecretFiles(s, "")
}

// missingSource replaces the name of a file or variable that does not exist.
const missingSource = "(not found)"

// redactMissingSources removes the names that may be secrets themselves, as after a shell has
// expanded env:$TOKEN. The node starts despite that mistake, and would otherwise repeat the secret
// in its history, its log and the admin API.
func (c *Config) redactMissingSources() {
	for _, l := range leafSettingsOf(c) {
		if l.fileContent == nil && !l.isSecretFilePath() {
			continue
		}
		for _, source := range l.fileSources() {
			if name, isVariable := strings.CutPrefix(*source, disk.EnvPrefix); isVariable {
				if _, exists := os.LookupEnv(name); !exists {
					*source = disk.EnvPrefix + missingSource
				}
			} else if _, err := os.Stat(*source); err != nil && !filepath.IsAbs(*source) {
				if !errors.Is(err, syscall.ENAMETOOLONG) { // the watcher would log that name
					c.MissingPaths = append(c.MissingPaths, message.Secret(*source))
				}
				*source = missingSource
			}
		}
	}
}

// ReadDatabaseURL is like ReadSecrets, but reads only the file named by the setting
// database.url_file.
func (c *Config) ReadDatabaseURL(s ValueSources) error {
	return c.readSecretFiles(s, databaseURLFileKey)
}

func (c *Config) readSecretFiles(s ValueSources, keyPrefix string) error {
	var problems Problems
	leafByKey := leafSettingsByKey(c)
	for _, l := range leafSettingsOf(c) {
		if l.fileContent == nil || l.value.String() == "" || !strings.HasPrefix(l.Key, keyPrefix) {
			continue
		}
		if l.Key == encryptionKeyFilesKey {
			problems = append(problems, c.Encryption.readKeyFiles()...)
			continue
		}
		text, err := "", error(nil)
		if keyLeaf, isCert := leafByKey[strings.Replace(l.Key, "cert", "key", 1)]; isCert && keyLeaf.Key != l.Key {
			text, err = readKeyPair(l.value.String(), keyLeaf)
		} else {
			text, err = readSecret(l.value.String(), l.tag.Get("multiline") != "")
		}
		if err != nil {
			if !c.isOfDisabledChannel(l.Key) {
				problems = append(problems, NewProblem(l.Key, err, l.tag.Get("vital") == ""))
			}
			continue
		}
		*l.fileContent = message.Secret(text)
		if urlProblem := explainInvalidDatabaseURL(c.Database.URL); l.Key == databaseURLFileKey && urlProblem != "" {
			problems = append(problems, Problem{
				Key: l.Key, Message: fmt.Sprintf("the content of %s %s", l.value, urlProblem), DisablesComponent: true,
			})
			c.Database.URL = ""
		}
	}
	return problems.withLocations(s).asError()
}

func (c *Config) isOfDisabledChannel(key string) bool {
	return (strings.HasPrefix(key, "channels.email.") && !c.Channels.Email.Enabled) ||
		(strings.HasPrefix(key, "channels.whatsapp.") && !c.Channels.WhatsApp.Enabled)
}

// UseCredentialSources replaces the paths of the packaged service's systemd credentials with those
// of the files in sourceDir from which systemd copies them. ReadSecrets then reads what the service
// gets at its next start. Nothing is replaced if this user cannot read sourceDir.
func (c *Config) UseCredentialSources(sourceDir string) {
	if _, err := os.ReadDir(sourceDir); err != nil {
		return
	}
	for _, l := range leafSettingsOf(c) {
		for _, path := range l.fileSources() {
			name, isCredential := strings.CutPrefix(*path,
				"/run/credentials/forebay.service/secret_")
			if isCredential {
				*path = filepath.Join(sourceDir, name)
			}
		}
	}
}

// IsSystemdCredentialError reports whether err is a failure to read a systemd credential. Only the
// systemd service can read its credentials, so this failure is expected in any process that runs
// outside the service.
func IsSystemdCredentialError(err error) bool {
	pathErr, ok := errors.AsType[*fs.PathError](err)
	return ok && strings.HasPrefix(pathErr.Path, "/run/credentials/") &&
		(errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission))
}

func readSecret(path string, isMultiline bool) (string, error) {
	content, err := disk.ReadSecret(path)
	text := strings.TrimRight(string(content), "\r\n")
	switch {
	case IsSystemdCredentialError(err):
		return "", fmt.Errorf("%w; systemd provides this credential only to the service, by "+
			"copying it from /etc/forebay/credentials when the service starts", err)
	case err != nil && !filepath.IsAbs(path): // path may be the secret itself
		return "", err
	case errors.Is(err, fs.ErrNotExist):
		return "", fmt.Errorf("%s does not exist; create it with the secret in it", path)
	case errors.Is(err, fs.ErrPermission):
		return "", fmt.Errorf("%s cannot be read by this user; change its owner or run as the "+
			"service user", path)
	case err != nil:
		return "", fmt.Errorf("read secret: %w", err)
	case text == "":
		return "", fmt.Errorf("%s is empty; it must contain the secret", path)
	case len(text) > maxSecretBytes || (!isMultiline && strings.ContainsAny(text, "\r\n\x00")):
		return "", fmt.Errorf("%s has more than one line or is too large; it must contain only "+
			"the secret", path)
	}
	return text, nil
}

// readKeyPair checks that a certificate matches its private key. It returns the contents of both
// files concatenated, so that the result changes whenever either file does.
func readKeyPair(certPath string, keyLeaf SettingKeyValue) (string, error) {
	cert, err := disk.ReadSecret(certPath)
	if err != nil {
		return "", err
	}
	key, err := disk.ReadSecret(keyLeaf.value.String())
	if err != nil {
		return "", fmt.Errorf("%s: %w", keyLeaf.Key, err)
	}
	if _, err := tls.X509KeyPair(cert, key); err != nil {
		return "", fmt.Errorf("cannot be used with %s: %w", keyLeaf.Key, err)
	}
	return string(cert) + string(key), nil
}
