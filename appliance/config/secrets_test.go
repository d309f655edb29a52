package config

import (
	"slices"
	"testing"
)

func TestCredentialPathsAreReplacedWithTheirSources(t *testing.T) {
	c, dir := defaultConfig(), t.TempDir()
	c.Database.URLFile = "/run/credentials/forebay.service/secret_url"
	c.Encryption.KeyFiles = []string{"/etc/key", "/run/credentials/forebay.service/secret_key"}
	c.UseCredentialSources(dir)
	got := append(c.Encryption.KeyFiles, c.Database.URLFile)
	if want := []string{"/etc/key", dir + "/key", dir + "/url"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
