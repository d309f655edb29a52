package config

import (
	"maps"
	"regexp"
	"strings"
	"testing"
)

func TestInvalidSignatureHeadersAreRejected(t *testing.T) {
	for entries, want := range map[string]string{
		`Webhook-Signature: a`: "is reserved",
		`content-length: a`:    "is reserved",
		`X-A: a, x-a: b`:       "is set twice",
		`X-A: ""`:              "is empty",
		`X-A: '{{.ID'`:         "unclosed action",
		`X-A: '{{.Secret}}'`:   "available fields",
		`X-A: '{{if not .Type}}{{.Secret}}{{end}}'`: "available fields",
		`X-A: '{{.HMAC | hex}}'`:                    "wrong number of args",
		`X-A: '{{.HMAC .Body}}'`:                    "not one line",
		`X-A: '{{.Body}}'`:                          "not one line",
		`X-A: '{{.}}'`:                              "not one line",
		`X-A: '{{hex .Body}}'`:                      "expected HMAC",
	} {
		_, _, err := loadText(t, "channels:\n  webhook:\n    signature_headers: {"+entries+"}")
		if err == nil || !strings.Contains(err.Error(), want) ||
			!strings.Contains(err.Error(), "forebay.yaml:3") {
			t.Errorf("%s: got %v, want %q in line 3", entries, err, want)
		}
	}
}

func TestManualsSignatureHeadersVariableLoadsAndSurvivesTheHistory(t *testing.T) {
	page := readProse(t, "../../packaging/doc/moving.md")
	variable := regexp.MustCompile(`export (\w+=)"(.*?)"`).FindStringSubmatch(page)
	c := mustLoadText(t, "", variable[1]+variable[2])
	got, want := ParseRecorded(c.YAML()).Channels.Webhook.SignatureHeaders, c.Channels.Webhook.SignatureHeaders
	if len(want) != 2 || !maps.Equal(got, want) {
		t.Errorf("loaded %q; parsed %q", want, got)
	}
}
