# Push messages through Firebase Cloud Messaging (HTTP v1).
#
# Sources:
# - The request: https://firebase.google.com/docs/reference/fcm/rest/v1/projects.messages
# - The errors: https://firebase.google.com/docs/reference/fcm/rest/v1/ErrorCode
# - Apple's errors, which Firebase passes on as an ApnsError:
#   https://developer.apple.com/documentation/usernotifications/handling-notification-responses-from-apns
# - The project's quota: https://github.com/firebase/firebase-admin-go/issues/719
url: https://fcm.googleapis.com/v1/projects/{{urlquery .Username}}/messages:send
service_account_scope: https://www.googleapis.com/auth/firebase.messaging
# Apple takes a message without text only as a background push with priority 5, and plays no sound
# unless it is asked to. From Android 8 on, the app's notification channel decides that.
body: |
  {{$urgent := eq .Priority "critical" "high" -}}
  {"message": {
    "token": {{json .To}},
    {{if .Body}}"notification": {
      {{if .Subject}}"title": {{json .Subject}},{{end}} "body": {{json .Body}}},{{end}}
    {{if .Data}}"data": {{json .Data}},{{end}}
    "android": {
      {{if .Body}}"notification": {"sound": "default"},{{end}}
      {{if .TTLSeconds}}"ttl": "{{clamp 1 2419200 .TTLSeconds}}s",{{end}}
      "priority": "{{if $urgent}}high{{else}}normal{{end}}"},
    "apns": {
      "payload": {"aps": { {{- if .Body}}"sound": "default"{{else}}"content-available": 1{{end}}}},
      "headers": {
        {{if .ExpiresUnix}}"apns-expiration": "{{.ExpiresUnix}}",{{end}}
        "apns-push-type": "{{if .Body}}alert{{else}}background{{end}}",
        "apns-priority": "{{if and $urgent .Body}}10{{else}}5{{end}}"}}}}
recipient_format: id
recipient_pattern: '[\w:.-]{20,}'
id_pointer: /name
rules:
  # A bare 404 may mean a wrong URL.
  - {pointer: /error/details/*/errorCode, values: [UNREGISTERED], outcome: unregistered}
  - {pointer: /error/details/*/reason, values: [BadDeviceToken], outcome: unregistered}
  # These come with 401 or 403, but concern only some devices.
  - pointer: /error/details/*/errorCode
    values: [THIRD_PARTY_AUTH_ERROR, APNS_AUTH_ERROR, SENDER_ID_MISMATCH]
    outcome: failed_sender
  - {pointer: /error/status, values: [PERMISSION_DENIED], outcome: unauthorized}
  - {pointer: /error/details/*/reason, values: [RATE_LIMIT_EXCEEDED], outcome: throttled_provider}
  - {status: 429, outcome: throttled_recipient}
  - {pointer: /error/details/*/fieldViolations/*/field, values: [message.token], outcome: failed}
  - pointer: /error/message
    values: [The registration token is not a valid FCM registration token]
    outcome: failed
  - {pointer: /error/details/*/errorCode, values: [INVALID_ARGUMENT], outcome: failed_content}
