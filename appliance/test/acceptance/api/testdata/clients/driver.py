"""Makes one call with the Python client. See clientCall in client_drivers_system_test.go."""

import json
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from operator import attrgetter

from forebay import Forebay, ForebayError, WebhookVerificationError

call = json.load(sys.stdin)
options = call["options"]
if "timestamp" in options:
    options["timestamp"] = datetime.fromisoformat(options["timestamp"])
value = error = None
try:
    client = Forebay(**{name: call[name] for name in ("url", "key", "secret", "max_attempts") if name in call})
    account = client.account(call["account"], plan=call["plan"])
    account.send_at_once = lambda *messages: ThreadPoolExecutor(len(messages)).map(account.send, messages)
    method = attrgetter(call["method"])(account)
    result = method(*call["args"], **options)
    value = list(result) if isinstance(result, Iterator) else result
except ForebayError as e:
    value = e.results
    error = {"kind": "request", "message": str(e), "status": e.status, "code": e.code, "retry_after": e.retry_after}
    error["temporary"] = e.temporary
except WebhookVerificationError as e:
    error = {"kind": "signature", "message": str(e)}
except (TypeError, ValueError) as e:
    error = {"kind": "usage", "message": str(e)}
print(json.dumps({"value": value, "error": error}))
