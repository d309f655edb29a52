// Package whatsapp is the channel for Meta's WhatsApp Business Cloud API: one POST per
// message, one format for all errors, and the status updates that Meta posts back.
//
// The outcome of a call depends on the error code, and not on the HTTP status: Meta answers
// throttled calls with 400 as well as 429. codes.go has a row for each code that Meta documents. A
// 200 only means that Meta has accepted the message; an update says later whether it was delivered.
//
// The API has no idempotency: two equal calls send two messages, and the second one costs the
// customer money. So a call that was written but not answered has an unknown outcome, and a 2xx
// counts as sent even if its body can't be read. Each call has our id in biz_opaque_callback_data,
// and updates return it. So an update finds its message even if the answer to the call was lost, or
// has not arrived yet.
//
// Customers may have numbers and apps of their own. An update is signed by the app of the number
// that it names, and can only be about messages that were sent from this number: see Proof and
// qualifiedProviderID.
package whatsapp
