package email

import (
	"net/textproto"
	"testing"

	"forebay/sink"
	"forebay/wal/message"
)

// suppressesRecipient reports whether an email that ends with the given status and failure adds its
// recipient to the suppression list.
func suppressesRecipient(status message.Status, failure *message.Failure) bool {
	r := newDelivery(1, "ann@example.org").Record
	r.Status, r.Error = status, failure
	return r.SuppressionForFailure().Reason != ""
}

// Each diagnostic uses the wording of the mail server that its test case names.
func TestAddressIsSuppressedOnlyOnEvidenceOfMissingMailbox(t *testing.T) {
	for _, c := range []struct {
		name, status, diagnostic string
		want                     bool
	}{
		{
			"Postfix", "5.1.1",
			"smtp; 550 5.1.1 <ann@example.org>: Recipient address rejected: User unknown in relay recipient table",
			true,
		},
		{"Postfix, local user", "5.1.1", `X-Postfix; unknown user: "ann"`, true},
		{"Postfix, no such domain", "5.4.4",
			"X-Postfix; Host or domain name not found. Name service error for name=example.org type=A: Host not found",
			true},
		{"Exchange", "5.1.10",
			"smtp;550 5.1.10 RESOLVER.ADR.RecipientNotFound; Recipient not found by SMTP address lookup", true},
		{"Microsoft 365", "5.4.1", "smtp; 550 5.4.1 Recipient address rejected: Access denied. AS(201806281)", true},
		{"Gmail, closed", "5.2.1",
			"smtp; 550-5.2.1 The email account that you tried to reach is\n550 5.2.1 disabled.", true},
		{"Yahoo", "5.0.0",
			"smtp; 554 delivery error: dd This user doesn't have a yahoo.com account (ann@yahoo.com) [0]", true},
		{"Exim, with a code in the reply", "5.0.0", "smtp; 550 5.1.1 Destinataire inconnu", true},
		{"Exim, with words in the reply", "5.0.0", "smtp; 550 No Such User Here", true},
		{"a status and nothing else", "5.1.1 (bad destination mailbox address)", "", true},
		{"a keyword in the address", "5.1.1", "smtp; 550 5.1.1 <spam-policy@example.org>... User unknown", true},

		{"Exim, no reply", "5.0.0", "", false},
		{"Exim, no reason", "5.0.0", "smtp; 550 Administrative prohibition", false},
		{"Exim, retries exhausted", "5.0.0", "smtp; 450 User unknown", false},
		{"Exim, sender verification", "5.0.0",
			"smtp; 550-Verification failed for <noreply@example.org>\n550-No Such User Here\n550 Sender verify failed",
			false},
		{"block list", "5.0.0", "smtp; 554 Your IP 5.1.1.25 is listed", false},
		{"block list, with the wrong code", "5.1.1", "smtp; 550 5.1.1 Client host is blacklisted", false},
		{"rate limit, with the wrong code", "5.1.1",
			"smtp; 550 5.1.1 192.0.2.1 has sent to too many recipients this hour", false},
		{"the recipient's filter, with the wrong code", "5.1.1",
			"smtp; 550 5.1.1 RCP-P2 Refused due to recipient preferences", false},
		{"relaying, with the wrong code", "5.1.2", "smtp; 550 5.1.2 relay not permitted", false},
		{"DMARC", "5.0.0", "smtp; 550 DMARC check failed", false},
		{"policy", "5.7.1", "smtp; 550 5.7.1 This account has been disabled", false},
		{"the reply contradicts the status", "5.1.1", "smtp; 552 5.2.2 Exceeded", false},
		{"Sendmail's guess", "5.1.1", "SMTP; 550 Access denied", false},
		{"RFC 5321's text for 550", "5.0.0", "smtp; 550 Requested action not taken: mailbox unavailable", false},
		{"a gateway wraps the reply", "5.0.0 (permanent failure)",
			"smtp; 5.1.0 - Unknown address error 550-'5.7.1 User unknown'", false},
		{"Gmail, busy mailbox", "5.2.1",
			"smtp; 550-5.2.1 The user you are trying to contact is receiving mail at a rate that prevents additional " +
				"messages from being delivered.", false},
		{"Gmail, full mailbox", "5.2.2",
			"smtp; 552-5.2.2 The recipient's inbox is out of storage space and inactive.", false},
		{"the mailbox exists", "5.2.0", "SMTP; 550 Unknown user", false},
		{"the sender's domain", "5.1.8", "smtp; 553 5.1.8 Domain of address does not exist", false},
		{"ambiguous address", "5.1.4", "", false},
		{"broken name server", "5.4.4",
			"X-Postfix; Name service error for name=example.org type=MX: Malformed or unexpected name server reply",
			false},
		{"expired in the queue", "4.4.7", "smtp; 550 5.1.1 User unknown", false},
		{"nothing", "", "", false},
	} {
		failure := newDiagnosis(c.status, c.diagnostic).bounceFailure(true)
		if got := suppressesRecipient(message.Undelivered, failure); got != c.want {
			t.Errorf("%s: got suppressed = %v for %q, %q", c.name, got, c.status, c.diagnostic)
		}
	}
}

func TestRelayReplySuppressesRecipientOnlyIfAddressIsClearlyBad(t *testing.T) {
	for _, c := range []struct {
		stage, text string
		want        bool
	}{
		{stageRcptTo, "5.1.1 <ann@example.org>: Recipient address rejected: User unknown in local recipient table",
			true},
		{stageRcptTo, "5.2.1 The email account that you tried to reach is disabled.", true},
		{stageRcptTo, "5.0.0 User unknown", true},
		{stageData, "5.0.0 User unknown", false},
		{stageRcptTo, "No such user here", false},
		{stageRcptTo, "5.1.1 <noreply@example.org>: Sender address rejected: User unknown", false},
		{stageRcptTo, "5.1.1 192.0.2.1 has sent to too many recipients this hour", false},
		{
			stageRcptTo,
			"5.2.1 The user you are trying to contact is receiving mail at a rate that prevents additional messages " +
				"from being delivered.", false,
		},
		{stageMailFrom, "5.1.1 User unknown", false},
		{stageConnect, "5.1.1 User unknown", false},
	} {
		failure := sink.AsDeliveryError(replyError(c.stage, &textproto.Error{Code: 550, Msg: c.text},
			"ann@example.org")).Failure()
		if got := suppressesRecipient(message.Failed, failure); got != c.want {
			t.Errorf("550 %s in reply to %s: got suppressed = %v", c.text, c.stage, got)
		}
	}
}
