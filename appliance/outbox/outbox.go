package outbox

import _ "embed"
