# SMS through Vonage's SMS API, which reports errors with HTTP status 200.
#
# Sources:
# - The request: https://developer.vonage.com/en/api/sms, and definitions/sms.yml in
#   https://github.com/Nexmo/api-specification
# - The codes: https://developer.vonage.com/en/api-errors/sms
# - The reports: https://developer.vonage.com/messaging/sms/guides/delivery-receipts
url: https://rest.nexmo.com/sms/json
headers:
  Authorization: '{{basic .Username .Token}}'
  Content-Type: application/x-www-form-urlencoded
# Vonage expects the recipient without the plus sign. A text with characters outside the GSM
# alphabet needs type=unicode, which fits fewer characters into each SMS. ttl is in milliseconds.
body: "from={{urlquery .From}}&to={{slice .To 1 | urlquery}}&text={{urlquery .Body}}\
  {{if not (isGSM .Body)}}&type=unicode{{end}}\
  {{if .TTLSeconds}}&ttl={{clamp 20 604800 .TTLSeconds}}000{{end}}\
  {{if .ReportURL}}&callback={{urlquery .ReportURL}}{{end}}"
recipient_format: phone
# The response has one entry for each part of a long text.
id_pointer: /messages/0/message-id
# The status codes for invalid parameters (2, 3) and for an invalid sender (15) have no rule, because
# the cause can be either the message or the configuration.
rules:
  - pointer: /messages/*/status
    values: [0]
    outcome: sent
  - pointer: /messages/*/status
    values:
      - 6 # the message cannot be processed, for example because of an unknown number prefix
      - 7 # the number is barred
      - 33 # the number is deactivated
    outcome: failed
  - pointer: /messages/*/status
    values: [29] # the Vonage account is in demo mode, and may send only to its test numbers
    outcome: failed_sender
  - pointer: /messages/*/status
    values: [12] # the text is too long
    outcome: failed_content
  - pointer: /messages/*/status
    values:
      - 1 # too many messages per second
      - 10 # too many connections
    outcome: throttled_provider
  - pointer: /messages/*/status
    values:
      - 4 # the credentials are invalid
      - 8 # the Vonage account is suspended
      - 9 # the Vonage account has no credit
      - 11 # the Vonage account may not use this API
      - 14 # the request's signature is invalid
    outcome: unauthorized
  - pointer: /messages/*/status
    values: [5] # an internal error occurred while Vonage was processing the message
    outcome: unknown
reports:
  id_pointer: /messageId
  code_pointer: /err-code
  max_url_length: 100
  rules:
    - {pointer: /status, values: [delivered], outcome: delivered}
    - {pointer: /status, values: [accepted, buffered, unknown], outcome: sent}
    - pointer: /err-code
      values:
        - 2 # the phone is unavailable
        - 3 # the number is no longer active
        - 4 # the recipient has barred messages
        - 5 # the number was ported incorrectly
        - 7 # the phone is busy
        - 9 # the recipient does not want messages from this service
        - 12 # the number cannot be reached
        - 13 # the recipient is too young
        - 14 # the recipient's plan has no SMS
        - 15 # the recipient has no credit
      outcome: failed
    - pointer: /err-code
      values:
        - 6 # a spam filter has blocked the message
        - 10 # a parameter of the message is wrong
      outcome: failed_content
    - {pointer: /status, values: [expired, failed, rejected], outcome: failed}
# The fields: https://developer.vonage.com/messaging/sms/guides/inbound-sms
replies:
  id_pointer: /messageId
  from_pointer: /msisdn
  text_pointer: /text
