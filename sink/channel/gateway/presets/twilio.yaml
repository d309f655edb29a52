# SMS through Twilio's Messages resource.
#
# Sources:
# - The request: spec/json/twilio_api_v2010.json in https://github.com/twilio/twilio-oai
# - The codes: the Error and Warning Dictionary, https://www.twilio.com/docs/api/errors
# - The fragment: https://www.twilio.com/docs/usage/webhooks/webhooks-connection-overrides
url: https://api.twilio.com/2010-04-01/Accounts/{{urlquery .Username}}/Messages.json
headers:
  # An API key logs in with its own SID: https://www.twilio.com/docs/usage/requests-to-twilio
  Authorization: '{{basic (or .KeyID .Username) .Token}}'
  Content-Type: application/x-www-form-urlencoded
# ValidityPeriod limits how long the message may wait in Twilio's queue. The fragment of
# StatusCallback makes Twilio retry a report three times after a timeout or a 5xx response.
body: "From={{urlquery .From}}&To={{urlquery .To}}&Body={{urlquery .Body}}\
  {{if .TTLSeconds}}&ValidityPeriod={{clamp 1 36000 .TTLSeconds}}{{end}}\
  {{if .ReportURL}}&StatusCallback={{print .ReportURL `#rc=3&rp=ct,rt,5xx` | urlquery}}{{end}}"
recipient_format: phone
id_pointer: /sid
# The error codes for an invalid sender (21212, 21606) have no rule. Twilio also returns 21606 if the
# sender is invalid for only one destination, so an `unauthorized` rule could stop the provider
# needlessly. A `failed` rule would fail every message if the sender is misconfigured.
rules:
  - status: 4xx
    pointer: /code
    values: [21610] # the recipient has replied STOP
    outcome: opted_out
  - status: 4xx
    pointer: /code
    values:
      - 21211 # the number is invalid
      - 21614 # the number is not a mobile number
    outcome: failed
  - status: 4xx
    pointer: /code
    values:
      - 21408 # the Twilio account may not send to the number's region
      - 21612 # the sender cannot reach the number's country or carrier
    outcome: failed_route
  - status: 4xx
    pointer: /code
    values: [21608] # the Twilio account is a trial account, and may send only to verified numbers
    outcome: failed_sender
  - status: 4xx
    pointer: /code
    values:
      - 21602 # the text is empty
      - 21617 # the text has more than 1,600 characters
    outcome: failed_content
  - status: 4xx
    pointer: /code
    values: [21611] # the sending number's queue at Twilio is full
    outcome: throttled_provider
  - {status: 4xx, pointer: /code, values: [30001], outcome: queue_full}
  - {status: 4xx, pointer: /code, values: [30036], outcome: queue_expired}
  - status: 4xx
    pointer: /code
    values:
      - 10001 # the Twilio account is not active
      - 20003 # the credentials are invalid
      - 20005 # the Twilio account is not active
    outcome: unauthorized
reports:
  id_pointer: /MessageSid
  code_pointer: /ErrorCode
  rules:
    # With a Messaging Service, only the report says that the recipient has replied STOP.
    - {pointer: /ErrorCode, values: [21610], outcome: opted_out}
    - {pointer: /MessageStatus, values: [delivered, read], outcome: delivered}
    - {pointer: /MessageStatus, values: [accepted, scheduled, queued, sending, sent], outcome: sent}
    - pointer: /ErrorCode
      values:
        - 21211 # the number is invalid
        - 21614 # the number is not a mobile number
        - 30003 # the phone is switched off or out of reach
        - 30005 # the number is unknown
        - 30006 # the number is a landline, or its carrier cannot be reached
      outcome: failed
    - pointer: /ErrorCode
      values:
        - 30002 # the Twilio account is suspended
        - 30032 # the sending toll-free number is not verified
        - 30034 # the sending number is not registered for A2P 10DLC
      outcome: failed_sender
    - {pointer: /ErrorCode, values: [21408, 21612], outcome: failed_route}
    - {pointer: /ErrorCode, values: [30007], outcome: failed_content} # filtered as spam
    - {pointer: /ErrorCode, values: [30001], outcome: queue_full}
    - {pointer: /ErrorCode, values: [30036], outcome: queue_expired}
    - {pointer: /MessageStatus, values: [undelivered, failed, canceled], outcome: failed}
# The fields: https://www.twilio.com/docs/messaging/guides/webhook-request
# The keywords include those on which Twilio itself acts; see its support article 223134027.
replies:
  id_pointer: /MessageSid
  from_pointer: /From
  text_pointer: /Body
  start: ["YES"] # Twilio lifts its own block after this word too
