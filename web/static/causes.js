// Translates error messages into plain explanations. The page shows the original error below the
// explanation, so that operators can search for it.

// The first matching pattern wins. The patterns match errors from Go's standard library, PostgreSQL
// and SMTP servers, Forebay's error codes, and the "responded with" errors of the packages in sink.
const explanations = [
  [/connection refused/i, "Nothing is listening at that address."],
  [/no such host/i, "The host name was not found in DNS."],
  [/server misbehaving|lookup .*timeout/i, "The DNS lookup failed."],
  [/no route to host|network is unreachable/i, "There is no network route to that address."],
  [/certificate has expired/i, "The server's TLS certificate has expired."],
  [
    /certificate is (not )?valid for/i,
    "The server's TLS certificate is for a different host name.",
  ],
  [/x509:|failed to verify certificate/i, "The server's TLS certificate is not trusted."],
  [
    /look like a TLS handshake|HTTP response to HTTPS/i,
    "The server does not use TLS on that port.",
  ],
  [/\btls: /i, "A TLS connection could not be established."],
  [
    /i\/o timeout|deadline exceeded|timed out|timeout after|^channel_timeout$/i,
    "The server did not respond in time.",
  ],
  [/^channel_unavailable$/, "The server could not be reached."],
  [/connection reset|broken pipe|\bEOF\b/, "The server closed the connection unexpectedly."],
  [
    /password authentication failed|\b535[ -]"?5\.7\./,
    "The server rejected the user name or password.",
  ],
  [/too many (clients|connections)/i, "The server has too many connections."],
  [/no space left/i, "The disk is full."],
  [
    /greylist|graylist/i,
    "The mail server temporarily defers unknown senders (greylisting) and should accept a retry.",
  ],
  [/\b[45]\.2\.2\b/, "The mailbox is full."],
  [/\b5\.1\.1\b/, "The mailbox does not exist."],
  [/\b[45]\d\d[ -][45]\.7\.\d/, "The mail server's policy does not allow this email."],
  [
    /responded with (?:status )?3\d\d/,
    "The server responded with a redirect, which was not followed.",
  ],
  [/responded with (?:status )?40[13]/, "The server denied access."],
  [/responded with (?:status )?404/, "The URL was not found on the server."],
  [/responded with (?:status )?410/, "The URL no longer accepts messages."],
  [/responded with (?:status )?413/, "The message is too large for the server."],
  [/responded with (?:status )?429/, "The server is rate limiting requests."],
  [/responded with (?:status )?4\d\d/, "The server rejected the message."],
  [/responded with (?:status )?50[234]/, "The server is down or overloaded."],
  [/responded with (?:status )?5\d\d/, "The server had an internal error."],
];

/**
 * explainCause returns {plain, technical} for an error message. technical is the original message,
 * and plain is its explanation, or "" if no pattern matches.
 */
export function explainCause(cause) {
  const technical = cause ?? "";
  return { plain: explanations.find(([pattern]) => pattern.test(technical))?.[1] ?? "", technical };
}

/**
 * explainTrailingCause is like explainCause for text of the form "summary: cause". If there is no
 * explanation for the cause, plain is the unchanged text and technical is "".
 */
export function explainTrailingCause(text) {
  const colon = text.indexOf(": "),
    cause = explainCause(colon < 0 ? "" : text.slice(colon + 2));
  if (!cause.plain) return { plain: text, technical: "" };
  return {
    plain: `${text.slice(0, colon)}. ${cause.plain}`,
    technical: cause.technical.replace(/\.$/, ""),
  };
}
