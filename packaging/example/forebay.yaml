# Settings for the example application, applied on top of the development defaults:
#
#   make run CONFIG=packaging/example/forebay.yaml

rate_limiting:
  plans:
    starter:
      requests_per_minute: 600
      burst: 100
      concurrent: 20
      per_month: 10000
      highest_priority: critical # for login codes
      providers: [wa, sms]

# Each customer has their own numbers. The URLs lead to vendors.mjs instead of Meta and Twilio.
providers:
  wa:
    channel: whatsapp
    account_settings: [phone_number_id, access_token]
    app_secret_file: packaging/example/meta-app.secret
    base_url: http://127.0.0.1:4100
  sms:
    channel: sms
    preset: twilio
    per_second: 10
    account_settings: [username, token, from]
    url: http://127.0.0.1:4100/sms
    allow_cidrs: [127.0.0.1/32]

portal:
  name: Northwind
  color: "#635bff"
  event_types:
    - name: invoice.created
      description: An invoice was issued and emailed to you.
      example: {id: "4711", cents: 1250}
    - name: invoice.paid
      description: An invoice was paid in full.
      example: {id: "4711", cents: 1250}
