package email

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"forebay/wal/message"
)

// bounceDiagnosis is a mail server's explanation of why an email was not delivered. SMTP replies,
// delivery status notifications and the reports of email services are all converted to a
// bounceDiagnosis, so that one rule decides whether an address is suppressed: see
// provesMailboxIsGone.
type bounceDiagnosis struct {
	replyCode    string // the SMTP reply code, such as "550"; empty if no server replied
	enhancedCode string // the enhanced status code (RFC 3463), such as "5.1.1"; may be empty
	// isStatusGuessed means that the enhanced status code in the bounce is only a guess. The
	// recipient's server replied without an enhanced status code, and the server that wrote the
	// bounce derived one from the three-digit reply code. Sendmail, for example, can report "550
	// Access denied" as 5.1.1, and reports every 551 as 5.1.6.
	isStatusGuessed bool
	// rejectedAfterSMTPData means that the server is known to have accepted the recipient, and to
	// have rejected the email only after receiving it.
	rejectedAfterSMTPData bool
	isTemporary           bool   // the reply code or an enhanced status code starts with 4
	normalizedText        string // the explanation in lowercase, without addresses, codes and punctuation
}

var (
	// replyCodePattern finds the reply code in an SMTP reply, in a Diagnostic-Code field such as
	// "smtp; 550 ...", and in Postfix's wording "host ... said: 550 ...".
	replyCodePattern = regexp.MustCompile(`(?:^|;|said:)\s*([45]\d\d)\b`)
	// dottedNumberPattern matches a whole sequence of numbers separated by dots, so that part of an
	// IP address is not mistaken for a status code.
	dottedNumberPattern = regexp.MustCompile(`\d+(?:\.\d+)+`)
	statusCodePattern   = regexp.MustCompile(`^[45]\.\d{1,3}\.\d{1,3}$`)
	wordPattern         = regexp.MustCompile(`[a-z0-9']+`)
)

// maxDiagnosticBytes limits how much of a mail server's error text is parsed.
const maxDiagnosticBytes = 4096

// newDiagnosis interprets the Status and Diagnostic-Code fields of a bounce (RFC 3464 §2.3). Either
// field may be empty, and the diagnostic argument may also be a plain SMTP reply. If both fields
// contain a status code, the code in Diagnostic-Code wins, because it comes from the recipient's
// own server.
func newDiagnosis(status, diagnostic string) bounceDiagnosis {
	text := normalizeReply(diagnostic[:min(len(diagnostic), maxDiagnosticBytes)], nil)
	reportedStatus, repliedStatus := findStatusCode(status), findStatusCode(text)
	d := bounceDiagnosis{enhancedCode: cmp.Or(repliedStatus, reportedStatus)}
	if match := replyCodePattern.FindStringSubmatch(text); match != nil {
		d.replyCode, d.isStatusGuessed = match[1], repliedStatus == ""
	}
	d.isTemporary = slices.ContainsFunc([]string{d.replyCode, reportedStatus, repliedStatus},
		func(code string) bool { return strings.HasPrefix(code, "4") })
	// Drop all words that contain digits, in order to remove the reply codes and status codes. A
	// multiline SMTP reply repeats those codes on every line, so they can interrupt a sentence.
	words := slices.DeleteFunc(wordPattern.FindAllString(text, -1),
		func(word string) bool { return strings.ContainsAny(word, "0123456789") })
	d.normalizedText = strings.Join(words, " ")
	return d
}

// findStatusCode returns the first enhanced status code in text that is not one of the vague codes
// in genericFailureStatuses. If all codes in text are vague, it returns the last one. Vague codes
// are skipped because a gateway may put its own vague code before the specific code from the
// recipient's server, as in "5.1.0 - Unknown address error 550-'5.2.2 Mailbox full'".
func findStatusCode(text string) (code string) {
	for _, number := range dottedNumberPattern.FindAllString(text, -1) {
		if statusCodePattern.MatchString(number) {
			if code = number; !slices.Contains(genericFailureStatuses, code) {
				break
			}
		}
	}
	return code
}

var (
	// unknownAddressStatuses are the status codes for an address that cannot receive mail. In
	// order, they mean a bad mailbox, a bad domain, bad syntax, a mailbox that has moved (RFC 3463
	// §3.2), and a null MX record (RFC 7505). Microsoft 365 uses 5.1.10 for an unknown recipient.
	unknownAddressStatuses = []string{"5.1.1", "5.1.2", "5.1.3", "5.1.6", "5.1.10"}
	// genericFailureStatuses are the "other or undefined" codes of RFC 3463. The list omits the
	// codes for content and policy. It also omits 5.2.0, which says that the mailbox exists. Exim
	// reports almost every failure as 5.0.0.
	genericFailureStatuses = []string{"5.0.0", "5.1.0", "5.3.0", "5.4.0", "5.5.0"}
)

const (
	// statusMailboxDisabled proves that a mailbox is disabled only if the reply's text says so too.
	// Gmail also uses this code for a mailbox that is receiving mail too quickly.
	statusMailboxDisabled = "5.2.1"
	// statusUnableToRoute is the enhanced status code that Postfix and Amazon SES use both for a
	// nonexistent domain and for a broken name server.
	statusUnableToRoute = "5.4.4"
)

// compilePhrases returns a pattern that matches any of the given regular expressions as whole
// words.
func compilePhrases(phrases ...string) *regexp.Regexp {
	return regexp.MustCompile(`\b(?:` + strings.Join(phrases, "|") + `)\b`)
}

// mailboxGonePattern matches the ways in which mail servers say that a mailbox or its domain does
// not exist or was closed. It does not match "mailbox unavailable", because RFC 5321 §4.2.2 also
// uses that text for a rejection by policy.
var mailboxGonePattern = compilePhrases(
	`(unknown|invalid|no such) (user|mailbox|recipient)`,
	`(user|mailbox|recipient|address|account) (is |was )?`+
		`(unknown|not found|does not exist|doesn't exist)`,
	`(mailbox|recipient|this account) (is |has been )?(disabled|deactivated|inactive)`,
	`no mailbox here`, // qmail's wording
	`account that you tried to reach (does not exist|is disabled|is inactive)`, // Gmail
	`user doesn't have a account`, // Yahoo's wording, minus the domain name that precedes "account"
	`no such domain|invalid domain|host unknown|host not found`,
)

// nonMailboxCausePattern matches words that suggest a cause other than a missing mailbox. These
// words blame the sender, the content, a policy or a limit, or they call the failure temporary.
//
// A match overrides all evidence that the mailbox is gone, for two reasons. Some servers use the
// status code for an unknown address for these other causes too. Also, the words "user unknown" can
// refer to the sender's address, if the server has tried to verify that address.
var nonMailboxCausePattern = compilePhrases(
	`senders?|mail from|from address|(un)?authenticat\w*|spf|dkim|dmarc`,
	`relaying|relay (access|denied|not permitted)`,
	`recipient preferences`, // wording used by Facebook's mail servers
	`spam\w*|virus|policy|policies|reputation|block(ed)?|(black|block|deny) ?list\w*|dnsbl|rbl`,
	`quota|full|storage|too many|rate|limit\w*`,
	`temporar\w*|try again later`,
)

// unknownUserPattern matches an "unknown user" reply. Some mailbox providers, such as NTT
// Docomo and au, give this reply when a recipient's spam filter has blocked the email. In that case
// they accept RCPT TO, and reply only after the email's data.
var unknownUserPattern = compilePhrases(`unknown user|user unknown`)

// provesMailboxIsGone reports whether the diagnosis is evidence that the recipient's mailbox does
// not exist or was closed. In case of doubt, the result is false. Sending to a dead address again
// costs only one more bounce, whereas suppressing a working address blocks all email to it, even
// login codes.
func (d bounceDiagnosis) provesMailboxIsGone() bool {
	switch {
	case d.isTemporary, nonMailboxCausePattern.MatchString(d.normalizedText):
		return false
	case slices.Contains(unknownAddressStatuses, d.enhancedCode):
		return !d.isStatusGuessed || mailboxGonePattern.MatchString(d.normalizedText)
	case d.enhancedCode == "", d.enhancedCode == statusMailboxDisabled, d.enhancedCode == statusUnableToRoute,
		slices.Contains(genericFailureStatuses, d.enhancedCode):
		mayBeSpamFilter := d.rejectedAfterSMTPData && unknownUserPattern.MatchString(d.normalizedText)
		return mailboxGonePattern.MatchString(d.normalizedText) && !mayBeSpamFilter
	}
	// Microsoft 365 gives this reply for an address that is not in the organization's directory.
	// See "Use Directory-Based Edge Blocking to reject messages sent to invalid recipients".
	return d.enhancedCode == "5.4.1" &&
		strings.Contains(d.normalizedText, "recipient address rejected access denied")
}

// category returns the category of a bounce's error, by the subject of its enhanced status code
// (RFC 3463, section 3).
func (d bounceDiagnosis) category() string {
	_, code, _ := strings.Cut(d.enhancedCode, ".")
	switch subject, _, _ := strings.Cut(code, "."); {
	case code == "1.7", code == "1.8": // the sender's address
		return "account"
	case subject == "6", subject == "7", code == "2.3", code == "3.4":
		return "content"
	case subject == "1", subject == "2", d.provesMailboxIsGone():
		return "recipient"
	}
	return "channel"
}

// bounceFailure returns the error for a message that bounced with this diagnosis. The error is
// permanent only if the diagnosis proves that the mailbox is gone. Any other error is marked as
// retryable, which keeps the recipient's address off the suppression list.
//
// Callers pass false for isConclusive if other details of the bounce cast doubt on the diagnosis.
// The error is then always retryable.
func (d bounceDiagnosis) bounceFailure(isConclusive bool) *message.Failure {
	failure := &message.Failure{Code: message.ReasonBounce, Category: d.category(),
		ChannelCode: cmp.Or(d.enhancedCode, d.replyCode), Retryable: true, Message: "The email bounced."}
	switch {
	case isConclusive && d.provesMailboxIsGone():
		failure.Retryable = false
		failure.Message += " " + ruleMailboxGone.Text
	case d.isTemporary:
		failure.Message += " The mail server gave up after repeated temporary failures."
	case d.enhancedCode != "":
		failure.Message += " " + matchReplyRule("", "5xx", d.enhancedCode, "").Text
	}
	return failure
}
