// Package webhook is the channel that POSTs messages to HTTPS URLs. Status callbacks are sent
// through it too.
//
// Requests are signed according to Standard Webhooks 1.0.0. The webhook-id header carries the
// message ID and is the same for every attempt, so that a receiver can detect duplicates;
// webhook-timestamp is the time of the attempt, and forebay-event-time is the time at which the
// message was first accepted. For a day after an account's secret is rotated, requests carry two
// signatures. A callback is also signed with the secret of the account's platform, if any. With
// Settings.SvixHeaders, the webhook-* headers are repeated as svix-*. Settings.SignatureHeaders
// adds the headers of any other scheme, except to callbacks; see header_template.go.
//
// URLs are supplied by clients and are untrusted:
//
//   - The IP address is checked after name resolution and for every connection (see ssrfFilter),
//     even when a proxy is used. This defeats DNS rebinding.
//   - Redirects are not followed, and proxy settings in the environment are ignored.
//   - At most 16 KiB of response headers and 64 KiB of body are read, within the request timeout.
//     If the response is longer, the connection is closed.
//   - Only the status code, Retry-After and a short, redacted excerpt of the body leave this
//     package.
//
// Only an administrator can set a platform's callback URL, so that URL may be on a private network.
// The exemption depends on the message (see IsToPlatform), never on the URL or its host. No part of
// the response body leaves this package.
//
// Once the status line has been received, the status code decides the outcome, even if the rest of
// the response is malformed: see responseRecordingConn. That holds only for HTTP/1.1.
//
// A first attempt uses HTTP/2 if the receiver offers it. A retry always uses HTTP/1.1, so that a
// receiver gets its messages however its HTTP/2 is broken. Package sink gives the reasons.
//
// classify.go maps responses to attempt outcomes. health.go decides how long an endpoint may fail
// before it is disabled, and when its account is warned.
package webhook
