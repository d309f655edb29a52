// Package whatsapp is the channel for Meta's WhatsApp Business Cloud API. It sends one POST request
// per message, classifies the API's errors, and parses the status updates that Meta posts back.
//
// The outcome of a request depends on the Graph API error code, not on the HTTP status: Meta
// responds to throttled requests with 400 as well as 429. codes.go has a row for each code that
// Meta documents. A 200 only means that Meta has accepted the message; a later status update
// reports whether it was delivered.
//
// The API is not idempotent: two identical requests send two messages, and the customer pays for
// both. A request that was written but got no response therefore has an unknown outcome, and a 2xx
// counts as sent even if its body cannot be read. Each request carries the Forebay message ID in
// biz_opaque_callback_data, which Meta echoes in status updates. An update can thus be matched to
// its message even if the response to the request was lost or has not arrived yet.
//
// Customers may bring their own phone numbers and Meta apps. A status update is signed by the app
// that owns the phone number in the update, and can only affect messages sent from that number:
// see SignMessageIDFunc and qualifiedProviderID.
package whatsapp
