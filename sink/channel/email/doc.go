// Package email is the channel that delivers messages through an SMTP relay.
//
// The Message-ID header is derived from the message ID and is the same for every attempt, so that
// receiving systems can detect duplicates. A client may set its own Message-ID: see message_id.go.
//
// A client may also choose the From header, if Settings.AllowsFrom permits the address. The
// envelope sender is always the provider's address, so that bounces return to Forebay.
//
// The outcome of an attempt depends on the relay's reply code and, if present, its enhanced status
// code (RFC 3463): see classify.go. If the connection is lost before the end of the data, the relay
// has not accepted the email, and the attempt is retried. If it is lost after the final dot but
// before the reply, the outcome is unknown.
//
// An email goes to the recipients that the relay accepts, and a retry only to those that it has
// deferred: see envelope.go.
//
// A connection serves one attempt at a time. It is reused until it fails or the channel has been
// idle for 30 seconds. If the relay turns out to have closed an idle connection, the same attempt
// continues on a new one.
//
// Each SMTP step has its own timeout of several minutes: see smtpTimeouts. The provider's circuit
// breaker detects a hanging relay sooner.
//
// Attachments may be given as URLs. The dispatcher has them downloaded into the Spool before an
// attempt, so that a slow server holds no connection to the relay: see download.go.
//
// Bounces and complaints are read from an IMAP mailbox (mailbox.go, report.go) or posted by the
// provider (ses.go, mailgun.go, postmark.go, resend.go, sendgrid.go). All of this input is
// untrusted. A bounce or an SMTP reply suppresses an address only on evidence that the mailbox is
// gone: see diagnosis.go. A report that another recipient could have written suppresses nobody: see
// Report.IsForgeable.
//
// Clients cannot inject headers: addresses and unsubscribe links are validated character by
// character, and the mail library encodes everything else.
package email
