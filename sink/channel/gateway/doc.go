// Package gateway implements the "sms" and "http" channels. It sends through any provider with an
// HTTP API, such as an SMS API, a chat service or an in-house gateway. The operator describes the
// provider's request with templates in the configuration.
//
// A request combines the operator's token with text that customers supply, so that text must never
// be able to change the structure of the request. The host is fixed, and Settings.Validate rejects
// any template that could emit customer text unescaped. A multipart body needs no escaping.
// The token, the URL path and header values are redacted from everything that this package returns,
// even if the provider echoes them.
//
// Nothing in the code is specific to a vendor. What Forebay knows about Twilio, Vonage, Slack,
// Telegram and Firebase is in the directory presets, in the same format that operators write.
//
//	settings.go   settings and their validation (`config check`)
//	preset.go     the built-in settings for well-known vendors
//	recipient.go  the formats of recipients
//	content.go    which providers take a subject and data
//	request.go    template fields and functions, rendering, and secrets to redact
//	escaping.go   static analysis of templates for unescaped customer text
//	multipart.go  keeping customer text inside its part of a multipart body
//	channel.go    sending the request
//	service_account.go  getting access tokens with a service account's key
//	rule.go       the rules with which an operator classifies responses
//	classify.go   mapping responses to attempt outcomes
//	report.go     requesting and classifying delivery reports
//	reply.go      reading replies, and recognizing STOP and START
//	token.go      the tokens in the URLs that providers call
//	fields.go     reading a provider's query, form or JSON as one JSON object
package gateway
