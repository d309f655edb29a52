"""Sends two messages whose text ends inside an emoji, and cancels them by that text."""

from datetime import datetime, timedelta, timezone

from forebay import Forebay

client = Forebay().account("cut-emoji", plan="development")
text = "Hi \ud83d"
email = {"channel": "email", "to": "ann@example.org", "subject": "a", "body": text, "client_ref": text}
email["send_at"] = datetime.now(timezone.utc) + timedelta(hours=1)

client.send(email)
client.send_batch([email])
client.messages.cancel_by_reference(text)
