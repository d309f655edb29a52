package config

import (
	"errors"
	"fmt"
	"strings"
	"testing"
)

func TestAddressIsRejectedAtLoadIfItCannotBeUsed(t *testing.T) {
	for key, c := range map[string]struct{ valid, invalid []string }{
		"channels.email.reply_to": {
			[]string{"Acme, Inc. <help@acme.example>", "help@müller.example"},
			[]string{"help", "help@acme", "a@acme.example, b@acme.example"}},
		"channels.email.host": {
			[]string{"localhost", "mail_relay", "smtp.example.org.", "::1", "fe80::1%eth0"},
			[]string{"smtp.example.org:587", "smtp://example.org", "smtp.müller.example", "[::1]", "a b"}},
		"channels.email.imap_address": {
			[]string{"imap.example.org:993", "[::1]:993"},
			[]string{"imap.example.org", ":993", "imaps://example.org:993", "example.org:imaps", "example.org:0"}},
		"channels.whatsapp.base_url": {
			[]string{"https://graph.example.org/meta/"},
			[]string{"https://graph.example.org/?a=b", "https://müller.example"}},
		"channels.bounces.ses_topic": {
			[]string{"arn:aws:sns:eu-west-1:123456789012:mail", "arn:aws-us-gov:sns:us-gov-west-1:123456789012:a_b-c"},
			[]string{"mail", "arn:aws:sns:eu-west-1:123456789012:mail:8a21d249-4329"}},
		"channels.proxy_url": {
			[]string{"http://ann:p%40ss@proxy:3128"}, []string{"http://proxy:312800", "http://proxy"}},
		"http.public_url": {
			[]string{"https://example.org/forebay/", "https://müller.example"},
			[]string{"https://", "https://example.org:x", "https://a b", "https://example.org/a b",
				"https://example.org/?a=b", "https://example.org/#a"}},
		"alerts.email": {
			[]string{"ops@example.org"}, []string{"ops", "Ops <ops@example.org>", "a@example.org, b@example.org"}},
		"alerts.webhook_url": {
			[]string{"https://xn--mller-kva.example/a"}, []string{"https://müller.example/a"}},
	} {
		for _, value := range c.valid {
			if _, _, err := loadText(t, "", EnvVarName(key)+"="+value); err != nil {
				t.Errorf("%s: %v", value, err)
			}
		}
		for _, value := range c.invalid {
			_, _, err := loadText(t, "", EnvVarName(key)+"="+value)
			if problems, _ := errors.AsType[Problems](err); len(problems) != 1 || problems[0].Key != key {
				t.Errorf("%s: got %v, want one problem with %s", value, err, key)
			}
		}
	}
}

func TestAddressesInListsAndProvidersAreCheckedAtLoad(t *testing.T) {
	const provider = "providers: {a: {channel: %s}}"
	for text, want := range map[string]string{
		"channels: {webhook: {allow_legacy_tls: [old.example.org:443]}}":        "allow_legacy_tls: ",
		"alerts: {format: pagerduty, webhook_url: https://example.org/enqueue}": "must end with ?routing_key",

		fmt.Sprintf(provider, "email, host: a, from: a@example.org, imap_address: a"): "providers.a.imap_address: ",
		fmt.Sprintf(provider, "http, url: 'https://müller.example/', body: '{}'"):     "Punycode",
	} {
		if _, _, err := loadText(t, text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", text, err, want)
		}
	}
}
