package config

import (
	"fmt"
	"strings"
	"testing"
)

func TestNoVariableIsSilentlyIgnored(t *testing.T) {
	const (
		relay  = "providers: {mail_service: {channel: email, host: h, from: a@example.org}}"
		secret = "http: {admin_token_file: env:%s}"
	)
	for _, c := range []struct{ file, name, wantWarning, wantErr string }{
		{"", "FOREBAY_VERSION", "ignored", ""},
		{"", "FOREBAY_CHANNELS", "sets one key", ""},
		{"", "FOREBAY_PROVIDERS_SERVICE_HOST", "", ""},
		{"", "FOREBAY_SECRET", "", ""},

		{"", "FOREBAY_PROVIDERS_SLACK_PRESET", "", "FOREBAY_PROVIDERS='{slack: {preset:"},
		{relay, "FOREBAY_PROVIDERS_MAIL_SERVICE_HOST", "", "service links"},
		{relay, "FOREBAY_PROVIDERS_SLACK_PRESET", "", "FOREBAY_PROVIDERS='{slack: {preset:"},
		{"", "FOREBAY_RATE_LIMITING_PLANS_GOLD_BURST", "", "FOREBAY_RATE_LIMITING_PLANS='{gold:"},
		{"", "FOREBAY_HTTP_ADMIN_TOKEN", "", "_FILE=env:FOREBAY_HTTP_ADMIN_TOKEN"},

		{secret, "FOREBAY_HTTP_ADMIN_TOKEN", "", ""},
		{secret, "FOREBAY_TOKEN", "", ""},
		{secret, "FOREBAY_PROVIDERS_SLACK_TOKEN", "", ""},
		{secret, "FOREBAY_PORTAL_NAME", "", "another name"},
		{secret, "FOREBAY_NODE", "", "another name"},
		{secret, "FOREBAY_LOG_LEVEL", "", "another name"},
	} {
		cfg, sources, err := loadText(t, strings.ReplaceAll(c.file, "%s", c.name),
			c.name+"=hunter2", "FOREBAY_HTTP_LISTEN=127.0.0.1:1")
		warnings := strings.Join(Warnings(cfg, sources), "\n")
		if (err == nil) != (c.wantErr == "") || !strings.Contains(fmt.Sprint(err), c.wantErr) ||
			(warnings == "") != (c.wantWarning == "") ||
			!strings.Contains(warnings, c.wantWarning) ||
			strings.Contains(fmt.Sprint(err, warnings), "hunter2") {
			t.Errorf("%+v: got the error %v and the warnings %q", c, err, warnings)
		}
	}
}
