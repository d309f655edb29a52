# Messages through the sendMessage method of Telegram's Bot API.
#
# Sources:
# - The request: https://core.telegram.org/bots/api#sendmessage
# - The errors: Client.cpp and HttpConnection.cpp in https://github.com/tdlib/telegram-bot-api
# - The rate limits: https://core.telegram.org/bots/faq
url: https://api.telegram.org/bot{{.Token}}/sendMessage
body: '{"chat_id": {{json .To}}, "text": {{json .Body}}}'
# The recipient is a chat ID. A @username is not allowed, because Forebay would treat a chat's
# @username and its ID as two different recipients.
recipient_format: id
recipient_pattern: '-?[1-9][0-9]{0,15}'
id_pointer: /result/message_id
per_second: 30
rules:
  - status: 403
    pointer: /description
    values: ["Forbidden: bot was blocked by the user"]
    outcome: opted_out
  # Telegram's other 403 responses also concern a single chat, not the bot's credentials. For
  # example, a group may have removed the bot, or a user may have deleted their account.
  - status: 403
    pointer: /error_code
    values: [403]
    outcome: failed
  - status: 400
    pointer: /description
    values:
      - "Bad Request: chat not found"
      - "Bad Request: group chat was upgraded to a supergroup chat"
    outcome: failed
  - status: 400
    pointer: /description
    values:
      - "Bad Request: message is too long"
      - "Bad Request: message text is empty"
      - "Bad Request: text is too long"
    outcome: failed_content
  # Telegram accepts about one message per second for each chat.
  - status: 429
    outcome: throttled_recipient
  # The token is part of the path, so a malformed token results in 404.
  - status: 404
    outcome: unauthorized
