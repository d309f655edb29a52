// Why something has failed, in a person's language. The system's own words stand below that, for
// whoever has to search for them.

const meanings = [
  [/connection refused/i, "Nothing listens at that address."],
  [/no such host/i, "No host has that name."],
  [/server misbehaving|lookup .*timeout/i, "The name could not be looked up."],
  [/no route to host|network is unreachable/i, "The network has no way to that address."],
  [/certificate has expired/i, "Its certificate has expired."],
  [/certificate is (not )?valid for/i, "Its certificate is for another name."],
  [/x509:|failed to verify certificate/i, "Its certificate is not trusted."],
  [/look like a TLS handshake|HTTP response to HTTPS/i, "It does not speak TLS on that port."],
  [/\btls: /i, "No secure connection could be made."],
  [/i\/o timeout|deadline exceeded|timed out|timeout after|^channel_timeout$/i, "It did not answer in time."],
  [/^channel_unavailable$/, "It could not be reached."],
  [/connection reset|broken pipe|\bEOF\b/, "It broke off the connection."],
  [/password authentication failed|\b535[ -]"?5\.7\./, "It refuses the name or the password."],
  [/too many (clients|connections)/i, "It has too many connections."],
  [/no space left/i, "The disk is full."],
  [/greylist|graylist/i, "The mail server lets strangers wait, and takes the mail later."],
  [/\b[45]\.2\.2\b/, "The mailbox is full."],
  [/\b5\.1\.1\b/, "The mailbox does not exist."],
  [/\b[45]\d\d[ -][45]\.7\.\d/, "The mail server's rules do not allow this mail."],
  [/answered 3\d\d/, "It redirects to another address, which is not followed."],
  [/answered 40[13]/, "It does not let the request in."],
  [/answered 404/, "There is nothing at that path."],
  [/answered 410/, "It wants nothing more."],
  [/answered 413/, "The message is too large for it."],
  [/answered 429/, "It asks for fewer messages."],
  [/answered 4\d\d/, "It refuses the message."],
  [/answered 50[234]/, "Its server is down or too busy."],
  [/answered 5\d\d/, "Its server has run into an error."],
];

/** explain returns {plain, technical} of a cause. One that it does not know is only technical. */
export function explain(cause) {
  const technical = cause ?? "";
  return { plain: meanings.find(([pattern]) => pattern.test(technical))?.[1] ?? "", technical };
}

/** explainEnd does so for a sentence that may end in a colon and a cause. */
export function explainEnd(sentence) {
  const at = sentence.indexOf(": "), cause = explain(at < 0 ? "" : sentence.slice(at + 2));
  if (!cause.plain) return { plain: sentence, technical: "" };
  return { plain: `${sentence.slice(0, at)}. ${cause.plain}`, technical: cause.technical.replace(/\.$/, "") };
}
