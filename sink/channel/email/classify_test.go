package email

import (
	"net/textproto"
	"testing"

	"forebay/raftstate/breaker"
	"forebay/sink"
)

// The table holds real throttling replies, copied verbatim from large email providers and common
// SMTP servers. It also holds replies that sound like throttling but concern only one recipient.
func TestThrottlingRepliesAreRecognized(t *testing.T) {
	for _, c := range []struct {
		stage string
		code  int
		text  string
		want  string
	}{
		{stageData, 454, "Throttling failure: Maximum sending rate exceeded.", "rate"}, // Amazon SES
		{stageData, 454, "Throttling failure: Daily message quota exceeded.", "rate"},
		{stageData, 550, "Too many requests", "rate"}, // Resend
		{stageMailFrom, 550, "Too many requests", "rate"},
		{stageConnect, 550, "Too many requests", "rate"},
		{stageData, 550, "5.7.0 Too many emails per second", "rate"},
		{stageData, 552, "Message size limit exceeded", "unclassified_failure"},
		// Replies from Microsoft 365.
		{stageMailFrom, 432, "4.3.2 Concurrent connections limit exceeded. Visit https://aka.ms/concurrent_sending",
			"connections"},
		{stageData, 432, "4.3.2 STOREDRV.ClientSubmit; sender thread limit exceeded", "connections"},
		{stageData, 432, "4.3.2 STOREDRV.Deliver; recipient thread limit exceeded", "rate"},
		{stageRcptTo, 451, "4.7.0 Too many concurrent connections to the recipient's server", "rate"},
		{
			stageConnect, 421,
			"4.3.2 The maximum number of concurrent server connections has exceeded a limit, " +
				"closing transmission channel", "connections",
		},
		{stageMailFrom, 421, "4.4.2 Message submission rate for this client has exceeded the configured limit", "rate"},
		{stageMailFrom, 451, "4.7.500 Server busy. Please try again later from [192.0.2.1]. (S77714)", "rate"},
		{stageRcptTo, 451,
			"4.7.650 The mail server [192.0.2.1] has been temporarily rate limited due to IP reputation.", "rate"},
		// Replies from Gmail.
		{stageData, 421,
			"4.7.28 Gmail has detected an unusual rate of unsolicited mail originating from your IP address.", "rate"},
		{stageMailFrom, 421, "4.7.0 Try again later, closing connection. (MAIL)", "rate"},
		{stageConnect, 454, "4.7.0 Too many login attempts, please try again later.", "connections"},
		{stageRcptTo, 450, "4.2.1 The user you are trying to contact is receiving mail too quickly.",
			"temporary_failure"},
		{stageRcptTo, 452, "4.2.2 The email account that you tried to reach is over quota.", "temporary_failure"},
		// A reply from Yahoo.
		{
			stageData, 421,
			"4.7.0 [TSS04] Messages from 192.0.2.1 temporarily deferred due to unexpected volume or user complaints",
			"rate",
		},
		// Replies from Postfix.
		{stageConnect, 421, "4.7.0 relay.example Error: too many connections from 192.0.2.1", "connections"},
		{stageMailFrom, 450, "4.7.1 Error: too much mail from 192.0.2.1", "rate"},
		{stageRcptTo, 450, "4.7.1 Error: too many recipients from 192.0.2.1", "rate"},
		{stageRcptTo, 450, "4.2.0 <…>: Recipient address rejected: Greylisted, see http://postgrey.schweikert.ch/",
			"temporary_failure"},
		// As sent by Exim.
		{stageConnect, 421, "Too many concurrent SMTP connections; please try again later.", "connections"},
		{stageRcptTo, 450, "Sender rate overlimit - 31.2 / 1m", "rate"},
		{stageRcptTo, 451, "Temporary local problem - please try later", "temporary_failure"},
		// A reply from the hosting provider Strato.
		{stageData, 450, "4.7.0 Transmit rate limit exceeded, try again later", "rate"},
		// A reply from the hosting provider IONOS.
		{stageData, 450, "Requested mail action not taken: mailbox unavailable. Mail send limit exceeded.", "rate"},
		{stageRcptTo, 451, "4.7.1 Greylisting in action, please come back later", "temporary_failure"},
		// Probably greylisting, although the text does not say so.
		{stageRcptTo, 450, "4.7.1 Please try again later", "temporary_failure"},
		{stageConnect, 421, "4.3.2 Service not available", "temporary_failure"},
	} {
		f := sink.AsDeliveryError(replyError(c.stage, &textproto.Error{Code: c.code, Msg: c.text}, ""))
		got := f.Outcome.String()
		if f.Outcome == sink.OutcomeThrottled {
			got = map[bool]string{true: "connections", false: "rate"}[f.IsConcurrencyLimit]
		}
		if got != c.want {
			t.Errorf("%d %s: got %s, want %s", c.code, c.text, got, c.want)
		}
	}
}

// An SMTP reply is classified partly by the keywords in its text. The reply may also quote an email
// address or domain, which Forebay's clients control. A keyword inside a quoted address or domain
// must therefore not affect the classification.
func TestKeywordsInAddressesAreIgnored(t *testing.T) {
	for _, c := range []struct {
		code int
		text string
	}{
		{450, "4.1.2 <ann@no-limit.example>: Recipient address rejected: Domain not found"}, // as worded by Postfix
		{450, "<ann@no-limit.example>: Recipient address rejected: Domain not found"},
		{451, "ann@too-many-connections.example is not known here"},
		{451, "Temporary lookup failure for server-busy.example"},
		{451, `"too many"@example.org: no`},
		{
			450, "4.1.1 <rate@example.org>: Recipient address rejected: unverified address: connect to " +
				"quota.example[192.0.2.1]:25: timed out",
		},
	} {
		f := sink.AsDeliveryError(replyError(stageRcptTo, &textproto.Error{Code: c.code, Msg: c.text},
			"ann@no-limit.example"))
		if f.Outcome != sink.OutcomeTemporaryFailure || f.IsProviderWide || f.BreakerResult != breaker.OutcomeNeutral ||
			f.RetryAfter > 0 {
			t.Errorf("%d %s: got %+v, want a temporary failure that affects only this message",
				c.code, c.text, f.Classification)
		}
	}
}

// After the end of the message data, only a 4xx or 5xx reply says that the relay has not taken
// responsibility for the email (RFC 5321 §4.2.5). After any other reply, a retry may send the email
// a second time.
func TestUnexpectedFinalReplyIsUnknownOutcome(t *testing.T) {
	for code, want := range map[int]sink.Outcome{
		200: sink.OutcomeUnknown,
		251: sink.OutcomeUnknown,
		354: sink.OutcomeUnknown,
		451: sink.OutcomeTemporaryFailure,
		554: sink.OutcomeUnclassifiedFailure,
	} {
		err, _ := classifySendError(t.Context(), stageEndOfData, &textproto.Error{Code: code, Msg: "Done"})
		if got := sink.AsDeliveryError(err).Outcome; got != want {
			t.Errorf("%d: got %v, want %v", code, got, want)
		}
	}
}

// For Microsoft 365, see the page that is named at concurrencyKeywords.
func TestSendingQuotaIsNotBlamedOnRecipient(t *testing.T) {
	const submission, full = "STOREDRV.Submission.Exception:", "5.2.2 mailbox full; "
	for _, c := range []struct {
		code      int
		text      string
		isSenders bool
	}{
		{554, full + submission + "SubmissionQuotaExceededException", true},
		{554, "5.2.0 " + submission + "SubmissionQuotaExceededException", true},
		{554, full + submission + "QuotaExceededException.MapiExceptionShutoffQuotaExceeded", true},
		{550, "5.4.5 Daily user sending quota exceeded. - gsmtp", true},
		{550, "You have reached your daily email sending quota.", true}, // Resend
		{554, full + "STOREDRV.Deliver.Exception:QuotaExceededException", false},
		{554, full + `"` + submission + `QuotaExceeded"@example.org`, false},
	} {
		reply := &textproto.Error{Code: c.code, Msg: c.text}
		f := sink.AsDeliveryError(replyError(stageData, reply))
		if (f.Code == "channel_restricted") != c.isSenders ||
			f.AffectsRecipientOnly == c.isSenders {
			t.Errorf("%d %s: got %+v", c.code, c.text, f.Classification)
		}
	}
}
