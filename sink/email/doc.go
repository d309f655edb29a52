// Package email is the channel to an SMTP relay.
//
// The Message-ID is derived from the message's id and is the same for all attempts, so that
// receivers can recognize duplicates.
//
// The outcome of an attempt depends on the relay's reply code and, if there is one, its enhanced
// code (RFC 3463): see classify.go. If the connection is lost before the end of the mail, the relay
// has not accepted it, and it is sent again. If it is lost afterwards, without a reply to the final
// dot, the outcome is unknown.
//
// A connection serves one attempt at a time. It is reused until it has an error, or no mail was
// sent for half a minute. If the relay has closed it before a mail began, the mail goes over a new
// one in the same attempt.
//
// Each step of the protocol has its own time, which is minutes long: see steps. A relay that hangs
// is noticed earlier, by its gate.
//
// Attachments may be at an address. Their files are fetched in the background, so that slow servers
// hold up no other mail: see files.go. What comes back of mails is read by mailbox.go and
// returned.go, or providers.go if a provider reports it. All of it may come from strangers.
//
// Clients can't inject headers: addresses and unsubscribe links are checked character by character,
// and the library encodes the rest.
package email
