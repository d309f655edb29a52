openapi: 3.1.0
info:
  title: Forebay
  version: "1"
  summary: Accepts one-way messages, and answers once they are safe on disk.
  description: |
    The appliance answers a submission as soon as the message is safe on disk. It checks the recipient, stores the message in
    the database and delivers it afterwards. The message's status shows how far it has come.

    An API key belongs to an account and gives access to the messages of that account. A key may be restricted to sending,
    to reading, or to endpoints: `security` says for each operation which right it needs (`send`, `read`, `endpoints`, or `any`
    of the first two). A platform key is for the backend of a service with many users: each request names an account
    in the header `Forebay-Account`, and is handled as if that account had sent it.

    Errors are problem details (RFC 9457). Their `code` never changes, and `type` links to a page that explains it.
servers:
  - url: /
security:
  - key: []
tags:
  - name: messages
  - name: account
  - name: endpoints
  - name: appliance

paths:
  /v1/messages:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [messages]
      operationId: submitMessage
      security: [{key: [send]}]
      summary: Submit one message
      parameters:
        - $ref: "#/components/parameters/IdempotencyKey"
        - $ref: "#/components/parameters/Prefer"
        - $ref: "#/components/parameters/TraceParent"
        - $ref: "#/components/parameters/RequestId"
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/Submission"}
            examples:
              shortest: {value: {channel: archive, body: Hello}}
      responses:
        "201":
          description: "The message is in the database. You get this answer only with `Prefer: wait`."
          headers:
            Forebay-Pressure: {$ref: "#/components/headers/Pressure"}
            Location: {$ref: "#/components/headers/Location"}
            Preference-Applied: {$ref: "#/components/headers/PreferenceApplied"}
            Idempotent-Replayed: {$ref: "#/components/headers/IdempotentReplayed"}
            Forebay-Replicas: {$ref: "#/components/headers/Replicas"}
            RateLimit: {$ref: "#/components/headers/RateLimit"}
            RateLimit-Policy: {$ref: "#/components/headers/RateLimitPolicy"}
            X-Request-Id: {$ref: "#/components/headers/RequestId"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Receipt"}
        "202":
          description: The message is durable on this appliance's disk.
          headers:
            Forebay-Pressure: {$ref: "#/components/headers/Pressure"}
            Location: {$ref: "#/components/headers/Location"}
            Preference-Applied: {$ref: "#/components/headers/PreferenceApplied"}
            Idempotent-Replayed: {$ref: "#/components/headers/IdempotentReplayed"}
            Forebay-Replicas: {$ref: "#/components/headers/Replicas"}
            RateLimit: {$ref: "#/components/headers/RateLimit"}
            RateLimit-Policy: {$ref: "#/components/headers/RateLimitPolicy"}
            X-Request-Id: {$ref: "#/components/headers/RequestId"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Receipt"}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "408": {$ref: "#/components/responses/Problem"}
        "409": {$ref: "#/components/responses/RetryLater"}
        "413": {$ref: "#/components/responses/Problem"}
        "415": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}
    get:
      tags: [messages]
      operationId: listMessages
      security: [{key: [read]}]
      summary: List messages, newest first
      description: |
        A message appears in the list once it is in the database, usually a moment after it was accepted. Callbacks are listed
        only with `channel=webhook`, and deliveries of events only with that or with their endpoint. A key with the right
        `endpoints` may list only what was sent to one endpoint.

        If you search for something rare among millions of messages, a page may have fewer messages than `limit`, or none,
        although `has_more` is true. Continue with `next_cursor`. Searches by `client_ref` find all messages at once.

        Empty parameters are ignored, and unknown ones are refused. A `+` that is not escaped is read as a plus sign, or as a
        space if that finds nothing.
      parameters:
        - {name: status, in: query, schema: {$ref: "#/components/schemas/Status"}}
        - {name: channel, in: query, schema: {$ref: "#/components/schemas/Channel"}}
        - {name: to, in: query, schema: {type: string, minLength: 1}}
        - {name: endpoint, in: query, description: "The id of an endpoint: what was sent to it, and what became of that.", schema: {type: string, pattern: "^ep_[a-z2-7]{16}$"}}
        - {name: client_ref, in: query, schema: {type: string, minLength: 1}}
        - {name: accepted_after, in: query, description: Inclusive., schema: {type: string, format: date-time}}
        - {name: accepted_before, in: query, description: Exclusive., schema: {type: string, format: date-time}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 100, default: 20}}
        - {name: cursor, in: query, description: "`next_cursor` from the previous answer to the same query.", schema: {type: string}}
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: One page.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Page"}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/messages/batch:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [messages]
      operationId: submitBatch
      security: [{key: [send]}]
      summary: Submit a stream of messages
      description: |
        Send one message per line, and any number of lines. The answer has one line for each message, in the same order. An
        invalid line does not affect the others. Blank lines are skipped, but count for `index`.

        Send an `Idempotency-Key`, so that you can repeat the batch after a broken connection. Each line then gets its own key,
        made from your key and the line's index, and lines that were already accepted are marked `replayed`.

        The answer begins when the body has ended, so you can send everything before you read. To get answers while you send,
        add `Prefer: respond-async`: each message is then answered as soon as it is safe on disk. The same happens if you send
        nothing for two seconds while there are answers. The appliance keeps the answers to several million lines that you have
        not read yet. If there are more, it stops reading until you read.
      parameters:
        - $ref: "#/components/parameters/IdempotencyKey"
        - {name: Prefer, in: header, description: "`respond-async` (RFC 7240) begins the answer at once.", schema: {type: string}}
        - $ref: "#/components/parameters/TraceParent"
        - $ref: "#/components/parameters/RequestId"
      requestBody:
        required: true
        content:
          application/x-ndjson:
            schema: {type: string, description: "Lines of Submission."}
      responses:
        "200":
          description: Lines of BatchLine.
          headers:
            Preference-Applied: {schema: {type: string, enum: [respond-async]}}
            RateLimit: {$ref: "#/components/headers/RateLimit"}
            RateLimit-Policy: {$ref: "#/components/headers/RateLimitPolicy"}
            X-Request-Id: {$ref: "#/components/headers/RequestId"}
          content:
            application/x-ndjson:
              schema: {type: string, description: "Lines of BatchLine."}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "415": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/messages/{id}:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    get:
      tags: [messages]
      operationId: getMessage
      security: [{key: [read]}]
      summary: Get a message and its status
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The message.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Message"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/messages/cancel:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [messages]
      operationId: cancelByReference
      security: [{key: [send]}]
      summary: Cancel all messages with a reference
      description: |
        Cancels the newest 1,000 messages with this `client_ref` that can still be canceled, on all nodes. If `has_more` is true,
        there may be others, so send the request again. It is not an error to cancel a message twice. A `+` that is not escaped
        is read as a plus sign, or as a space if that finds nothing.
      parameters:
        - {name: client_ref, in: query, required: true, schema: {type: string, minLength: 1}}
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: |
            At least one message is canceled. The list includes messages that were canceled earlier. A key that may not read gets
            only their required fields.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Canceled"}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "409": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/messages/{id}/cancel:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [messages]
      operationId: cancelMessage
      security: [{key: [send]}]
      summary: Cancel a message that is accepted, scheduled or queued
      description: If the answer is 200, the message is never sent. If you cancel it again, the answer is 200 too. Canceling an event
        cancels all of its deliveries that can still be canceled; the answer is 409 if there is none.
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The message, canceled. A key that may not read gets only its required fields.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Message"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "409": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/messages/{id}/resend:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [messages]
      operationId: resendMessage
      security: [{key: [send]}]
      summary: Send a message again
      description: |
        This makes a new message with the same text, recipient, priority and `client_ref`, whatever has become of the first one. It
        counts against the plan like any other. Receivers of webhooks get it with the `webhook-id` of the first one.

        The first message must not be on its way any more, and its text must not have been deleted. Otherwise, the answer is 409
        `not_resendable`. A key with the right `endpoints` may only send again what was sent to an endpoint.
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
        - $ref: "#/components/parameters/IdempotencyKey"
        - $ref: "#/components/parameters/Prefer"
        - $ref: "#/components/parameters/TraceParent"
        - $ref: "#/components/parameters/RequestId"
      requestBody:
        required: false
        content:
          application/json:
            schema: {$ref: "#/components/schemas/ResendRequest"}
      responses:
        "201":
          description: "The new message is in the database. You get this answer only with `Prefer: wait`."
          headers: &receiptHeaders
            Forebay-Pressure: {$ref: "#/components/headers/Pressure"}
            Location: {$ref: "#/components/headers/Location"}
            Preference-Applied: {$ref: "#/components/headers/PreferenceApplied"}
            Idempotent-Replayed: {$ref: "#/components/headers/IdempotentReplayed"}
            Forebay-Replicas: {$ref: "#/components/headers/Replicas"}
            RateLimit: {$ref: "#/components/headers/RateLimit"}
            RateLimit-Policy: {$ref: "#/components/headers/RateLimitPolicy"}
            X-Request-Id: {$ref: "#/components/headers/RequestId"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Receipt"}
        "202":
          description: The new message is durable on this appliance's disk.
          headers: *receiptHeaders
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Receipt"}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "408": {$ref: "#/components/responses/Problem"}
        "409": {$ref: "#/components/responses/Problem"}
        "413": {$ref: "#/components/responses/Problem"}
        "415": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/stream:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    get:
      tags: [messages]
      operationId: streamStatusUpdates
      security: [{key: [read]}]
      summary: Follow the status changes of this account's messages
      description: |
        This node sends the account's events as they happen (server-sent events). They are those that the appliance also posts
        to callback addresses: see `webhooks` in this document. An event's name is its `type`.

        To continue after a lost connection, send the ID of the last event as `Last-Event-ID`. If some events in between are no
        longer in memory, the feed starts with the event `gap`. The appliance ends the feed if you read too slowly, or if it is
        under high pressure. You can then connect again.
      parameters:
        - {name: Last-Event-ID, in: header, schema: {type: string}}
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The feed. It does not end by itself.
          content:
            text/event-stream:
              schema: {type: string}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/usage:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    get:
      tags: [messages]
      operationId: usage
      security: [{key: [read]}]
      summary: Count the messages of a month by day (UTC), channel and status
      description: "Test messages are not counted. For CSV, send `Accept: text/csv` or `format=csv`."
      parameters:
        - {name: month, in: query, description: "For example 2026-11. Default: the current month.", schema: {type: string, pattern: "^[0-9]{4}-[0-9]{2}$"}}
        - {name: format, in: query, schema: {type: string, enum: [json, csv]}}
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The counts.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Usage"}
            text/csv:
              schema: {type: string, description: "day,channel,status,count, with a header line."}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/endpoints:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    get:
      tags: [endpoints]
      operationId: listEndpoints
      security: [{key: [endpoints]}]
      summary: List the endpoints of this account, the oldest first
      description: |
        An endpoint is an address in your customer's system that gets events. It has a secret and headers of its own.

        If an endpoint has failed for a day, you get the event `endpoint.failing`. It is switched off when it has failed for five
        days, or when it answers 410. Messages to it then fail at once.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The endpoints.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/EndpointList"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}
    post:
      tags: [endpoints]
      operationId: createEndpoint
      security: [{key: [endpoints]}]
      summary: Add an endpoint
      description: |
        An account can have 100 endpoints, unless its plan says otherwise, and only one for each address.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/NewEndpoint"}
            example: {url: "https://hooks.acme.example/in", types: [invoice.*]}
      responses:
        "201":
          description: The endpoint.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Endpoint"}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "408": {$ref: "#/components/responses/Problem"}
        "413": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/endpoints/{id}:
    parameters: [{$ref: "#/components/parameters/EndpointID"}, {$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    get:
      tags: [endpoints]
      operationId: getEndpoint
      security: [{key: [endpoints]}]
      summary: Show an endpoint
      parameters:
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The endpoint.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Endpoint"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}
    patch:
      tags: [endpoints]
      operationId: changeEndpoint
      security: [{key: [endpoints]}]
      summary: Change an endpoint
      description: |
        What you leave out stays as it is. A new address holds for messages that wait, too: they are sent there at once.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/EndpointChanges"}
            example: {types: [invoice.paid, user.*], headers: {Authorization: Bearer 4711, X-Old: null}}
      responses:
        "200":
          description: The endpoint as it is now.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Endpoint"}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "408": {$ref: "#/components/responses/Problem"}
        "413": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}
    delete:
      tags: [endpoints]
      operationId: deleteEndpoint
      security: [{key: [endpoints]}]
      summary: Delete an endpoint
      description: |
        Messages that wait for it are canceled.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      responses:
        "204": {description: The endpoint is deleted.}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/endpoints/{id}/secret:
    parameters: [{$ref: "#/components/parameters/EndpointID"}, {$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    get:
      tags: [endpoints]
      operationId: getEndpointSecret
      security: [{key: [endpoints]}]
      summary: Show the secret with which everything is signed that is sent to an endpoint
      description: |
        Give it to whoever receives at this address, and to nobody else. With it, and a library of
        [Standard Webhooks](https://www.standardwebhooks.com), the receiver checks the signature of each request.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The secret.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/EndpointSecret"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/endpoints/{id}/secret/rotate:
    parameters: [{$ref: "#/components/parameters/EndpointID"}, {$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [endpoints]
      operationId: rotateEndpointSecret
      security: [{key: [endpoints]}]
      summary: Replace the secret of an endpoint
      description: |
        For a day, requests are signed with both, so that the receiver can change over.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The new secret.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/EndpointSecret"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/endpoints/{id}/resend:
    parameters: [{$ref: "#/components/parameters/EndpointID"}, {$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [endpoints]
      operationId: resendToEndpoint
      security: [{key: [endpoints]}]
      summary: Send messages to an endpoint again
      description: |
        This makes new messages with low priority, the newest first, and each counts against the plan. Receivers get them with the
        `webhook-id` of the first ones. It is harmless to repeat the request within a day: each message is sent again only once.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/BulkResendRequest"}
      responses:
        "200":
          description: What was sent. If `has_more` is true, the request got no further, for example because of the plan's limits.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/BulkResendResult"}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "408": {$ref: "#/components/responses/Problem"}
        "413": {$ref: "#/components/responses/Problem"}
        "415": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/endpoints/{id}/enable:
    parameters: [{$ref: "#/components/parameters/EndpointID"}, {$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [endpoints]
      operationId: enableEndpoint
      security: [{key: [endpoints]}]
      summary: Switch an endpoint on again
      description: |
        Messages that failed in the meantime are not sent again by themselves. Those that wait for another attempt are tried at
        once, also if the endpoint was on before.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The endpoint as it is now.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Endpoint"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/endpoints/{id}/disable:
    parameters: [{$ref: "#/components/parameters/EndpointID"}, {$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [endpoints]
      operationId: disableEndpoint
      security: [{key: [endpoints]}]
      summary: Switch an endpoint off
      description: |
        Messages to it fail at once, with the code `endpoint_disabled`.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The endpoint as it is now.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Endpoint"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/endpoints/{id}/test:
    parameters: [{$ref: "#/components/parameters/EndpointID"}, {$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [endpoints]
      operationId: testEndpoint
      security: [{key: [endpoints]}]
      summary: Send an example event to an endpoint, and show its answer
      description: |
        The event is sent at once, and once only. It is no message, and changes nothing. This also works while the endpoint is
        switched off. Its body is the example that `GET /v1/event-types` has for its type, if there is one.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      requestBody:
        required: false
        content:
          application/json:
            schema: {$ref: "#/components/schemas/EndpointTestEvent"}
      responses:
        "200":
          description: What became of the event.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/EndpointTest"}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "408": {$ref: "#/components/responses/Problem"}
        "413": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/endpoints/{id}/deliveries/{message}:
    parameters: [{$ref: "#/components/parameters/EndpointID"}, {$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    get:
      tags: [endpoints]
      operationId: getEndpointDelivery
      security: [{key: [endpoints]}]
      summary: Get a message to an endpoint, with the body that the endpoint gets
      parameters:
        - {name: message, in: path, required: true, description: "An `id` from `GET /v1/messages?endpoint=ID`.", schema: {type: string}}
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The message.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/EndpointDelivery"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/event-types:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    get:
      tags: [endpoints]
      operationId: listEventTypes
      security: [{key: [endpoints]}]
      summary: List the types of events that customers can choose
      description: They are those in the setting `portal.event_types`. You can also send events of other types.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The catalogue.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/EventTypeList"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/portal:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [endpoints]
      operationId: createPortalLink
      security: [{key: [endpoints]}]
      summary: Make a link to the page on which a customer manages the endpoints of this account
      description: |
        Send your customer to the link, or show it in an `<iframe>`. Make a new one for each visit: links are not stored.

        Behind its `#` the link has a key with the right `endpoints`, for this account. That key cannot make another link, or set
        headers and secrets, and it does not see `metadata` and `client_ref`. Addresses that it sets must be `https` and lead
        to public hosts, whatever the appliance allows for your own.

        A link ends early if the key that has made it ends, or if the account is suspended.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      requestBody:
        required: false
        content:
          application/json:
            schema: {$ref: "#/components/schemas/NewPortalLink"}
      responses:
        "200":
          description: The link.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/PortalLink"}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "408": {$ref: "#/components/responses/Problem"}
        "413": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/suppressions:
    get:
      tags: [account]
      operationId: listSuppressions
      security: [{key: [read]}]
      summary: List the addresses to which nothing is sent
      description: |
        A message to an address on this list ends at once as `suppressed`. Hard bounces, complaints and unsubscribes put addresses
        on the list, and so can you. To get the whole list as CSV, send `Accept: text/csv` or `format=csv`.
      parameters:
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 100, default: 20}}
        - {name: cursor, in: query, description: "`next_cursor` from the previous page.", schema: {type: string}}
        - {name: format, in: query, schema: {type: string, enum: [json, csv]}}
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: One page, sorted by address.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Suppressions"}
            text/csv:
              schema: {type: string, description: "address,reason,created_at, with a header line."}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}
    put:
      tags: [account]
      operationId: importSuppressions
      security: [{key: [send]}]
      summary: Add the addresses of a CSV file to the list
      description: |
        Each line has an address and optionally a reason and a time, as in the exported list. The file may have at most 4 MiB.
        Addresses that are already on the list stay there. If a line has a mistake, nothing is changed.

        The list may have 1,000 addresses for each message that your plan allows in a minute. What does not fit is refused with
        422, and some of the addresses before it may be on the list then.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      requestBody:
        required: true
        content: {text/csv: {schema: {type: string}}}
      responses:
        "204": {description: The addresses are on the list.}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "408": {$ref: "#/components/responses/Problem"}
        "413": {$ref: "#/components/responses/Problem"}
        "415": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/suppressions/{address}:
    parameters:
      - {name: address, in: path, required: true, description: "An e-mail address, in any case, or a phone number with +.", schema: {type: string}}
      - $ref: "#/components/parameters/RequestId"
    put:
      tags: [account]
      operationId: suppress
      security: [{key: [send]}]
      summary: Add an address to the list
      description: Messages that wait for this address end as `suppressed`. The reason `unsubscribe` does not replace another reason.
      requestBody:
        required: false
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                reason: {$ref: "#/components/schemas/Reason"}
      responses:
        "204": {description: The address is on the list.}
        "400": {$ref: "#/components/responses/Problem"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "408": {$ref: "#/components/responses/Problem"}
        "413": {$ref: "#/components/responses/Problem"}
        "422": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}
    delete:
      tags: [account]
      operationId: unsuppress
      security: [{key: [send]}]
      summary: Remove an address from the list
      responses:
        "204": {description: The address is not on the list.}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/keys:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    post:
      tags: [account]
      operationId: rotateKey
      security: [{key: [any]}]
      summary: Replace the secret in the key of this request
      description: |
        The new text stands for the same key: it has the same ID and rights, expires at the same time, and is revoked together
        with the old one. The old text stays valid for a day. So if the answer with the new one is lost, you can ask again.
      parameters:
        - $ref: "#/components/parameters/RequestId"
      responses:
        "201":
          description: The key with its new secret. It is shown only this once.
          content:
            application/json:
              schema:
                type: object
                additionalProperties: false
                required: [key]
                properties:
                  key: {type: string}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "406": {$ref: "#/components/responses/Problem"}
        "409": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /hooks/whatsapp:
    get:
      tags: [appliance]
      operationId: checkHook
      summary: Meta's verification request
      security: []
      parameters:
        - {name: hub.mode, in: query, schema: {type: string}}
        - {name: hub.verify_token, in: query, schema: {type: string}}
        - {name: hub.challenge, in: query, schema: {type: string}}
      responses:
        "200":
          description: The challenge.
          content:
            text/plain:
              schema: {type: string}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "431": {$ref: "#/components/responses/Problem"}
    post:
      tags: [appliance]
      operationId: receiveHook
      summary: Status updates from Meta
      description: The answer is 200 once the updates are safe on disk. Meta may send them in any order, and more than once.
      security: []
      parameters:
        - {name: X-Hub-Signature-256, in: header, schema: {type: string}}
      requestBody:
        required: true
        content:
          application/json:
            schema: {type: object}
      responses:
        "200":
          description: Accepted.
          content:
            text/plain:
              schema: {type: string}
        "400": {$ref: "#/components/responses/Problem"}
        "403": {$ref: "#/components/responses/Problem"}
        "404": {$ref: "#/components/responses/Problem"}
        "408": {$ref: "#/components/responses/Problem"}
        "413": {$ref: "#/components/responses/Problem"}

  /hooks/email:
    post:
      tags: [appliance]
      operationId: receiveMail
      summary: Bounces and complaints
      description: |
        Send a delivery status notification (RFC 3464) or an abuse report (RFC 5965), with the secret from `channels.bounces` as a
        bearer token. Amazon SES (through SNS) and Mailgun can also send their reports here. The answer is 200 once the report is
        safe on disk. Any other mail is ignored.
      security: []
      parameters:
        - {name: Authorization, in: header, schema: {type: string}}
      requestBody:
        required: true
        content:
          "*/*": {schema: {type: string}}
      responses:
        "200":
          description: Accepted.
          content:
            text/plain:
              schema: {type: string}
        "403": {$ref: "#/components/responses/Problem"}
        "408": {$ref: "#/components/responses/Problem"}
        "413": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /unsubscribe/{token}:
    parameters:
      - {name: token, in: path, required: true, schema: {type: string}}
    get:
      tags: [appliance]
      operationId: unsubscribePage
      summary: The page behind the unsubscribe link in an e-mail
      description: The page has a button. Opening it changes nothing.
      security: []
      responses:
        "200": {description: The page., content: {text/html: {schema: {type: string}}}}
        "404": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}
    post:
      tags: [appliance]
      operationId: unsubscribe
      summary: Add the recipient to the account's suppression list (RFC 8058)
      security: []
      responses:
        "200": {description: The recipient is on the list., content: {text/html: {schema: {type: string}}}}
        "404": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /v1/limits:
    parameters: [{$ref: "#/components/parameters/Account"}, {$ref: "#/components/parameters/Plan"}]
    get:
      tags: [account]
      operationId: getLimits
      security: [{key: [any]}]
      summary: Get the limits of the account's plan, and how much is left
      parameters:
        - $ref: "#/components/parameters/RequestId"
      responses:
        "200":
          description: The limits, as this node knows them.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Limits"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Problem"}
        "429": {$ref: "#/components/responses/RateLimited"}
        "431": {$ref: "#/components/responses/Problem"}
        "503": {$ref: "#/components/responses/RetryLater"}

  /openapi.yaml:
    get:
      tags: [appliance]
      operationId: openAPI
      summary: This document
      security: []
      responses:
        "200":
          description: This document.
          content: {application/yaml: {schema: {type: string}}}

  /portal/{file}:
    get:
      tags: [appliance]
      operationId: portalPage
      summary: The page for customers, and its files
      description: The page itself is `/portal/`. It shows nothing without the key from a link (`POST /v1/portal`).
      security: []
      parameters:
        - {name: file, in: path, required: true, schema: {type: string}}
      responses:
        "200": {description: The file.}
        "304": {description: The browser has it already.}
        "404": {description: There is no such file.}

  /problems/{code}:
    get:
      tags: [appliance]
      operationId: problemPage
      summary: Explain a problem code, and what to do about it
      security: []
      parameters:
        - {name: code, in: path, required: true, schema: {type: string}}
      responses:
        "200":
          description: A short page.
          content: {text/plain: {schema: {type: string}}}
        "404": {$ref: "#/components/responses/Problem"}

  /healthz:
    get:
      tags: [appliance]
      operationId: healthz
      summary: Check whether the process is serving
      security: []
      responses:
        "200":
          description: The process is serving.
          content: {text/plain: {schema: {type: string}}}

  /readyz:
    get:
      tags: [appliance]
      operationId: readyz
      summary: Check whether submissions are accepted
      security: []
      responses:
        "200":
          description: Ready or degraded. Submissions are accepted even if the database or a channel is down.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Readiness"}
        "503":
          description: >-
            Unready. Submissions are refused, whatever their priority, or will be soon because the appliance is stopping; or
            this node alone has lost the database, and clients are better served by the others.
          headers:
            Retry-After: {$ref: "#/components/headers/RetryAfter"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Readiness"}

webhooks:
  message:
    parameters: &signed
      - {name: webhook-id, in: header, required: true, description: "The same in every repetition, so that you can recognize duplicates.", schema: {type: string}}
      - {name: forebay-event-type, in: header, required: true, description: "The same as `type` in the body.", schema: {type: string}}
      - {name: webhook-timestamp, in: header, required: true, description: Seconds since 1970 (UTC). Refuse what is older than five minutes., schema: {type: string}}
      - {name: webhook-signature, in: header, required: true, description: "By Standard Webhooks: `v1,` and a signature in base64. While a secret is being replaced, there are two, with a space between them.", schema: {type: string}}
    post:
      operationId: onMessage
      security: []
      summary: A message has reached another status
      description: |
        The appliance posts this to the message's `callback_url` or, if it has none, to that of the account: once for each status
        that a message reaches after `accepted`, except `sending`. Answer with 2xx, or it is repeated. Callbacks may arrive in any
        order. If the provider reports a later status first, `message.sent` may come after it; the status that is furthest along
        counts. A callback can arrive twice, even after a 2xx, so hearing a status twice must do no harm.
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/MessageEvent"}
            example:
              type: message.delivered
              timestamp: "2026-11-23T13:20:02.481Z"
              account: acme
              data:
                id: 019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f
                channel: whatsapp
                to: "+4915112345678"
                status: delivered
                final: false
                priority: high
                client_ref: order-4711
                accepted_at: "2026-11-23T13:20:00.123Z"
                sent_at: "2026-11-23T13:20:00.540Z"
                delivered_at: "2026-11-23T13:20:02.000Z"
      responses: {"2XX": {description: The appliance does not repeat it.}}
  endpoint:
    parameters: *signed
    post:
      operationId: onEndpoint
      security: []
      summary: A webhook endpoint is failing, or was switched off
      description: |
        `endpoint.failing` means that an endpoint has been failing for a day, and will be switched off. `endpoint.disabled` means
        that it was. The appliance posts both to the account's callback address. `data` has no `url`.
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/EndpointEvent"}
      responses: {"2XX": {description: The appliance does not repeat it.}}
  quota:
    parameters: *signed
    post:
      operationId: onQuota
      security: []
      summary: The account has used 80 or 100 % of what its plan allows in a day or month
      description: The appliance posts this to the account's callback address.
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/QuotaEvent"}
            example: {type: quota.reached, timestamp: "2026-11-23T13:20:00.123Z", account: acme, data: {period: 2026-11, percent: 80}}
      responses: {"2XX": {description: The appliance does not repeat it.}}
  alert:
    post:
      operationId: onAlert
      security: []
      summary: Something is wrong with the appliance, or is right again
      description: The appliance posts this to the operator's `alerts.webhook_url`. It is not signed.
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/AlertEvent"}
            example:
              type: alert.firing
              timestamp: "2026-11-23T13:20:03Z"
              node: 1
              version: "1.0.0"
              alert: {name: disk, severity: warning, since: "2026-11-23T13:20:00Z", summary: The disk is filling up., remediation: Make room.}
      responses: {"2XX": {description: The appliance does not repeat it.}}

components:
  securitySchemes:
    key:
      type: http
      scheme: bearer

  parameters:
    Account:
      name: Forebay-Account
      in: header
      description: |
        The account that the request is for. Required with a platform key, and only allowed there. A name has 1 to 64 characters
        (a-z, 0-9, `.`, `_` and `-`) and starts with a letter or digit. If the key is not for this account, the answer is 403.
      schema: {type: string, pattern: "^[a-z0-9][a-z0-9._-]{0,63}$"}
    Plan:
      name: Forebay-Plan
      in: header
      description: |
        The plan of the account in `Forebay-Account`. Only allowed with a platform key that may send. If the account does not
        exist, it is created with this plan. If it is on another plan, it is moved to this one. You can send this header with
        every request; it costs nothing if nothing changes.

        The answer is 422 `invalid` if the account does not exist and this header is missing, or if there is no such plan.
      schema: {type: string, minLength: 1, maxLength: 64}
    EndpointID: {name: id, in: path, required: true, description: The id of an endpoint., schema: {type: string}}
    IdempotencyKey:
      name: Idempotency-Key
      in: header
      description: |
        Makes it safe to repeat a request. For 24 hours (unless configured otherwise), a request with the same key and the same
        payload returns the first answer again, and does not count towards the plan. Refusals are not remembered. A key is
        printable ASCII. Quotes around it are ignored.
      schema: {type: string, minLength: 1, maxLength: 513}
    Prefer:
      name: Prefer
      in: header
      description: "With `wait=N` (RFC 7240), the answer comes when the message is in the database, or after N seconds (at most 30)."
      schema: {type: string}
    TraceParent:
      name: traceparent
      in: header
      description: W3C Trace Context. The appliance keeps it and passes it on when it delivers the message. An invalid one is ignored.
      schema: {type: string}
    RequestId:
      name: X-Request-Id
      in: header
      description: An ID of your own for this request, 1 to 128 visible ASCII characters. The answer returns it. If it is missing, the appliance generates one.
      schema: {type: string}

  headers:
    Location:
      description: The URL of the message.
      required: true
      schema: {type: string, pattern: "^/v1/messages/[0-9a-f-]{36}$"}
    PreferenceApplied:
      schema: {type: string, pattern: "^wait=[0-9]+$"}
    Replicas:
      description: "The message is on one machine only, because no other machine can take a copy at the moment. Sent only if the appliance is configured to keep two copies."
      schema: {type: string, enum: ["1"]}
    IdempotentReplayed:
      description: The message had already been accepted with the same `Idempotency-Key`.
      schema: {type: string, enum: ["true"]}
    RequestId:
      required: true
      schema: {type: string}
    RateLimit:
      description: How much is left of the limit that you will reach first (draft-ietf-httpapi-ratelimit-headers).
      schema: {type: string}
    RateLimitPolicy:
      description: The plan's limits (draft-ietf-httpapi-ratelimit-headers).
      schema: {type: string}
    Pressure:
      description: The appliance is under pressure. Slow down before it has to refuse messages. The header is absent when all is normal.
      schema: {type: string, enum: [elevated, high, critical]}
    RetryAfter:
      description: Whole seconds.
      required: true
      schema: {type: string, pattern: "^[1-9][0-9]*$"}

  responses:
    Problem:
      description: Refused. The same request will be refused again.
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/Problem"}
    Unauthenticated:
      description: The key is missing, unknown or revoked.
      headers:
        WWW-Authenticate: {required: true, schema: {type: string, enum: [Bearer]}}
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/Problem"}
    RateLimited:
      description: |
        The account has reached a limit of its plan: `rate_limited`, `burst_limited` or `too_many_concurrent`. Send the same request
        again after the time in Retry-After. It is then accepted, unless other clients of the account were faster. The refused
        request does not count towards the limits.

        If a quota for the day or month is used up, `violated-policies` says so, and Retry-After is the time until the day or month
        ends in the account's time zone. `bytes` is the quota for what the account may store in a day: messages with their
        attachments, addresses on the suppression list, headers for endpoints, and keys.

        Requests that send no messages have their own limit on each node: 20 times as many as the plan allows messages, and a
        tenth of these at once. All requests except `/v1/limits` count as requests in flight, including feeds.
      headers:
        Retry-After: {$ref: "#/components/headers/RetryAfter"}
        RateLimit: {$ref: "#/components/headers/RateLimit"}
        RateLimit-Policy: {$ref: "#/components/headers/RateLimitPolicy"}
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/Problem"}
    RetryLater:
      description: Refused for now. Send the same request again after the time in Retry-After.
      headers:
        Forebay-Pressure: {$ref: "#/components/headers/Pressure"}
        Retry-After: {$ref: "#/components/headers/RetryAfter"}
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/Problem"}

  schemas:
    Endpoint:
      type: object
      additionalProperties: false
      required: [id, host, types, state, created_at, updated_at]
      properties:
        id: {type: string, example: ep_k5mxq2v7aj4znd3c}
        url: {type: string, description: The address. Events about an endpoint have only its host.}
        host: {type: string}
        description: {type: string}
        types: {type: array, items: {type: string}, description: "The types of events that it gets."}
        headers: {type: array, items: {type: string}, description: The names of the headers that you have set.}
        state:
          type: string
          enum: [healthy, failing, disabled]
          description: "failing: for ten minutes or longer. disabled: messages to it fail at once."
        since: {type: string, format: date-time, description: "When it began to fail, without a success since then."}
        last_response: {type: string, description: "What it answered when that was noted: a status such as 503, or the code of an error."}
        disabled_at: {type: string, format: date-time}
        reason:
          type: string
          enum: [account, operator, gone, failed]
          description: |
            Who or what has switched it off. `account`: you. `operator`: an operator, and you can't switch it on again. `gone`: it
            answered 410. `failed`: it failed for five days.
        created_at: {type: string, format: date-time}
        updated_at: {type: string, format: date-time, description: When its settings were last changed.}
    EndpointList:
      type: object
      additionalProperties: false
      required: [data]
      properties:
        data: {type: array, items: {$ref: "#/components/schemas/Endpoint"}}
    EndpointTypes:
      type: array
      maxItems: 100
      items: {type: string}
      description: |
        The types of events that an endpoint gets: `invoice.paid`, all that begin with `invoice.` (`invoice.*`), or all (`*`, the
        default). An endpoint with an empty list only gets what is sent to itself.
    NewEndpoint:
      type: object
      additionalProperties: false
      required: [url]
      properties:
        url: {type: string, maxLength: 2048, description: An `https` URL that leads to a public host.}
        description: {type: string, maxLength: 200, description: One line for people.}
        types: {$ref: "#/components/schemas/EndpointTypes"}
        headers:
          type: object
          additionalProperties: {type: string}
          description: |
            Headers that are sent beside the signature, such as `Authorization`, at most 4 KiB together. Their values are never
            shown. You cannot set `Host`, `Content-…`, `Webhook-…` and other headers that the appliance or the connection needs.
        secret:
          type: string
          description: |
            For receivers that have a secret from another system: `whsec_` and 24 to 64 bytes in Base64. Otherwise the endpoint gets
            a new one.
    EndpointChanges:
      type: object
      additionalProperties: false
      properties:
        url: {type: string, maxLength: 2048, description: An `https` URL that leads to a public host.}
        description: {type: string, maxLength: 200, description: One line for people.}
        types: {$ref: "#/components/schemas/EndpointTypes"}
        headers:
          type: object
          additionalProperties: {type: [string, "null"]}
          description: Each header is changed by itself, and `null` removes it.
    EndpointSecret:
      type: object
      additionalProperties: false
      required: [secret, rotated_at]
      properties:
        secret: {type: string, example: whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw}
        rotated_at: {type: string, format: date-time, description: When it was made.}
        previous: {type: string, description: The one before it.}
        previous_until: {type: string, format: date-time, description: "Until then, requests are signed with both."}
    EndpointDelivery:
      type: object
      additionalProperties: false
      required: [message, webhook_id]
      properties:
        message: {$ref: "#/components/schemas/Message"}
        webhook_id: {$ref: "#/components/schemas/Id"}
        body: {type: string, description: Missing if the text was deleted.}
    EventTypeList:
      type: object
      additionalProperties: false
      required: [data]
      properties:
        data: {type: array, items: {$ref: "#/components/schemas/EventType"}}
    EventType:
      type: object
      additionalProperties: false
      required: [name]
      properties:
        name: {type: string, example: invoice.paid}
        description: {type: string}
        example: {description: A payload.}
    NewPortalLink:
      type: object
      additionalProperties: false
      properties:
        ttl_seconds: {type: integer, minimum: 1, maximum: 86400, default: 3600, description: How long the link is valid.}
    PortalLink:
      type: object
      additionalProperties: false
      required: [url, expires_at]
      properties:
        url: {type: string, description: "It begins with the setting `http.public_url`, or else with the address of this request."}
        expires_at: {type: string, format: date-time}
    EndpointTestEvent:
      type: object
      additionalProperties: false
      properties:
        type: {type: string, default: test, example: invoice.paid}
    EndpointTest:
      type: object
      additionalProperties: false
      required: [outcome, duration_ms]
      properties:
        outcome: {type: string, description: "As in the attempts of a message. `sent`: the receiver has taken the event."}
        channel_code: {type: string, description: "The status that the receiver answered, such as 204."}
        duration_ms: {type: integer}
        response: {type: string, description: "The first kilobyte of the receiver's answer, as plain text."}
        error: {$ref: "#/components/schemas/Failure"}
    Limits:
      type: object
      required: [plan, mode, limits, in_flight]
      properties:
        plan: {type: string}
        mode: {type: string, enum: [enforce, shadow, "off"]}
        limits:
          type: object
          required: [requests_per_minute, burst, concurrent]
          properties:
            requests_per_minute: {type: integer, description: Messages in any period of `window_seconds`.}
            burst: {type: integer, description: Messages at once.}
            concurrent: {type: integer, description: Requests in flight.}
            window_seconds: {type: integer}
            per_day: {type: integer, description: "Messages in a day of the account's time zone. Missing if there is no limit."}
            per_month: {type: integer, description: The same for a month.}
            bytes_per_day: {type: integer, description: "What the account may store in such a day. Missing if there is no limit."}
        remaining:
          type: object
          properties:
            minute: {type: integer}
            burst: {type: integer}
            concurrent: {type: integer}
            day: {type: integer, description: Only if the plan has a limit for a day.}
            month: {type: integer, description: Only if the plan has a limit for a month.}
            bytes: {type: integer, description: Only if the plan has a limit for what is stored in a day.}
        resets:
          type: object
          description: Seconds until more becomes available; 0 if nothing is used.
          properties:
            minute: {type: integer}
            burst: {type: integer}
            day: {type: integer, description: Until the day ends.}
            month: {type: integer, description: Until the month ends.}
            bytes: {type: integer, description: Until the day ends.}
        in_flight: {type: integer, description: Requests in flight on this node.}
        rejected:
          type: array
          description: Why this node has answered 429 in the last 24 hours, the latest reason first.
          items:
            type: object
            additionalProperties: false
            required: [limit, count, first, last, detail]
            properties:
              limit: {type: string, enum: [minute, burst, concurrent, day, month, bytes]}
              count: {type: integer, description: "Requests, and lines of batches. After an hour without any, counting begins anew."}
              first: {$ref: "#/components/schemas/Time"}
              last: {$ref: "#/components/schemas/Time"}
              detail: {type: string}
    Id:
      type: string
      description: A UUIDv7 (RFC 9562).
      pattern: "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$"
    Time:
      type: string
      description: "RFC 3339, in UTC, with milliseconds."
      pattern: "^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}\\.[0-9]{3}Z$"
    Channel:
      type: string
      description: "`http` is any other service that the operator has configured, such as one for SMS. Its `to` is whatever that service expects."
      enum: [archive, whatsapp, email, webhook, http]
    Priority:
      type: string
      enum: [critical, high, normal, low]
    Reason:
      type: string
      description: "Why the address is on the list. Messages with priority `critical` are still sent if the reason is `unsubscribe`."
      enum: [bounce, complaint, unsubscribe, manual]
    Status:
      type: string
      enum: [accepted, queued, sending, sent, delivered, read, undelivered, failed, rejected, canceled, expired,
             duplicate, scheduled, stored, suppressed]
      description: |
        How far a message has come.

        | status | what it means | what can follow |
        |---|---|---|
        | `accepted` | It is safe on disk. | `stored`, `scheduled`, `queued`, `rejected`, `duplicate`, `suppressed`, `canceled`, `expired`, `failed` |
        | `stored` | It is in the database. That is all there is to do on the channel `archive`. | |
        | `scheduled` | It waits for its `send_at`. | `queued`, `rejected`, `duplicate`, `suppressed`, `canceled`, `expired` |
        | `queued` | It waits to be sent, for the first time or again. `hold_reason` says what it waits for. | `sending`, `rejected`, `duplicate`, `suppressed`, `canceled`, `expired`, `failed` |
        | `sending` | An attempt is under way. | `sent`, `queued`, `expired`, `failed` |
        | `sent` | The mail relay, WhatsApp or another service has taken it. Most e-mails get no further, and no message of the channel `http` does. | `delivered`, `read`, `undelivered`, or `queued` if WhatsApp could not deliver it for now |
        | `delivered` | It has arrived. | `read` |
        | `read` | The recipient has opened it, as WhatsApp reports. | |
        | `undelivered` | It was sent, and has not arrived. | `delivered` |
        | `failed` | It could not be sent. | `delivered` |
        | `expired` | It could not be sent in time. | `delivered` |
        | `canceled` | You or the operator have canceled it. | `delivered` |
        | `suppressed` | The address is on the suppression list. | `delivered` |
        | `rejected` | The appliance cannot send it, for example because the address is not valid. | |
        | `duplicate` | Another node had already accepted a message with the same `Idempotency-Key`. | |

        `error` says why a message did not arrive. Such a message can only become `delivered` if an answer of the mail relay or
        of WhatsApp was lost, so that the message had been sent after all.

    Submission:
      type: object
      description: "You can set any field but `channel` to `null`, which is the same as leaving it out."
      additionalProperties: false
      required: [channel]
      properties:
        channel: {$ref: "#/components/schemas/Channel"}
        type:
          type: [string, "null"]
          maxLength: 100
          pattern: '^[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*$'
          description: "`webhook` only. What the webhook tells of, such as `invoice.paid`. Receivers get it in the header `forebay-event-type`.
            Without `to`, the message is an event: it goes to each endpoint of the account that wants this type."
        to:
          type: [string, "null"]
          description: Required unless `channel` is `archive`, or the message is an event (see `type`). A phone number in E.164 format
            with +, an e-mail address, an https URL, or the id of one of the account's endpoints. Spaces and invisible characters at the beginning and end are removed. Elsewhere, they are refused.
            An e-mail address may have a name, here and in `cc`, `bcc` and `reply_to`, as in `Ann Example <ann@example.org>`. Only the
            e-mail shows the name. Answers, searches and the suppression list have the address alone.
        payload:
          description: "`webhook` only. Any JSON value but `null`, which is sent exactly as it is written here. Use `body` for text: it is sent as `text/plain`, unless it is a JSON object or array."
        body:
          type: [string, "null"]
          description: Required unless `template`, `media`, `html` or `payload` is given. For `whatsapp`, at most 4,096 characters, and not together with `template` or `media`.
        subject: {type: [string, "null"], description: "`email` only, and required there. One line of at most 2,000 bytes."}
        html: {type: [string, "null"], description: "`email` only."}
        template: {anyOf: [{$ref: "#/components/schemas/Template"}, {type: "null"}], description: "`whatsapp` only. Replaces `body`; a message with both is refused."}
        media: {anyOf: [{$ref: "#/components/schemas/Media"}, {type: "null"}], description: "`whatsapp` only. A file, instead of a template."}
        in_reply_to: {type: [string, "null"], maxLength: 512, description: "`whatsapp` only. WhatsApp's ID of the message that you reply to."}
        provider: {type: [string, "null"], description: "`email`, `whatsapp` and `http` only. One of the account's senders. Default: the first one."}
        reply_to: {type: [string, "null"], description: "`email` only. The address for replies."}
        cc: {type: [array, "null"], items: {type: string}, maxItems: 49, description: "`email` only. Each recipient counts as a message against the plan."}
        bcc: {type: [array, "null"], items: {type: string}, maxItems: 49, description: "`email` only. Recipients that the others do not see."}
        headers:
          type: [object, "null"]
          description: "`email` only. Allowed are `Auto-Submitted`, `Comments`, `Feedback-ID`, `Importance`, `In-Reply-To`, `Keywords`,
            `List-Archive`, `List-Help`, `List-ID`, `List-Owner`, `List-Post`, `List-Subscribe`, `List-Unsubscribe`, `List-Unsubscribe-Post`,
            `Organization`, `Precedence`, `Priority`, `References`, `X-Auto-Response-Suppress`, `X-Entity-Ref-ID`, `X-Priority`, and those
            that the operator has added in `channels.email_headers`. Any other is refused, because mail relays take some for commands.
            A value may be folded as in an e-mail. It needs a space after at most 900 bytes."
          additionalProperties: {type: string, minLength: 1, maxLength: 16384}
        attachments:
          type: [array, "null"]
          maxItems: 20
          description: "`email` only."
          items: {$ref: "#/components/schemas/Attachment"}
        unsubscribe:
          type: [boolean, "null"]
          description: "`email` only. Lets the recipient unsubscribe with one click (RFC 8058). This puts the address on the account's suppression
            list. Not allowed together with `cc` or `bcc`."
        priority: {anyOf: [{$ref: "#/components/schemas/Priority"}, {type: "null"}], description: "Default: normal. If the plan does not allow the priority, the answer is 403."}
        send_at:
          type: [string, "null"]
          format: date-time
          description: The message is not sent before this time, which may be at most 35 days ahead. A time in the past means now.
        ttl_seconds:
          type: [integer, "null"]
          minimum: 1
          maximum: 2592000
          description: "The message expires this many seconds after it was submitted, or after `send_at`. Until then, it is retried.
            Default: 24 hours, or 72 hours for webhooks, unless configured otherwise."
        client_ref: {type: [string, "null"], maxLength: 100, description: "Your own reference, by which you can find the message."}
        metadata:
          type: [object, "null"]
          maxProperties: 16
          propertyNames: {minLength: 1, maxLength: 64}
          additionalProperties: {type: [string, "null"], maxLength: 512}
          description: Kept with the message.
        callback_url:
          type: [string, "null"]
          format: uri
          pattern: "^https:"
          description: The appliance posts each status that the message reaches after `accepted` to this address. Callbacks can arrive in any order, and twice.

    Template:
      type: object
      description: "A WhatsApp template, with the texts that it is filled with."
      additionalProperties: false
      required: [name, language]
      properties:
        name: {type: string, minLength: 1}
        language: {type: string, minLength: 1}
        parameters: {type: [array, "null"], items: {type: string}, description: "The parameters of the template's body, if they are numbered."}
        components:
          type: [array, "null"]
          description: "Use this instead of `parameters` for all other templates, in the format of `template.components` in Meta's Cloud API."
          items: {$ref: "#/components/schemas/TemplateComponent"}
    TemplateComponent:
      type: object
      required: [type]
      properties:
        type: {type: string, description: "`header`, `body`, `button`, `carousel` …"}
        sub_type: {type: string, description: "The kind of button: `url`, `quick_reply`, `copy_code` …"}
        index: {type: [integer, string], description: "The number of the button, from 0."}
        parameters: {type: array, items: {$ref: "#/components/schemas/TemplateParameter"}}
    TemplateParameter:
      type: object
      description: "A text, or anything else that Meta's Cloud API allows there."
      additionalProperties: true
      required: [type]
      properties:
        type: {type: string, description: "`text`, `currency`, `image`, `payload` …"}
        text: {type: string}
    Media:
      type: object
      description: A file for WhatsApp. Set either `link` or `id`.
      additionalProperties: false
      required: [type]
      properties:
        type: {type: string, enum: [image, video, audio, document, sticker]}
        link: {type: string, description: "An https URL, from which WhatsApp fetches the file."}
        id: {type: string, description: The ID of a file that you have uploaded to WhatsApp.}
        caption: {type: string, maxLength: 1024, description: Not for audio and stickers.}
        filename: {type: string, maxLength: 240, description: Only for documents.}
    Attachment:
      type: object
      description: A file in an e-mail. Set either `content` or `url`.
      additionalProperties: false
      required: [filename]
      properties:
        filename: {type: string, minLength: 1, maxLength: 240}
        content_type: {type: string, description: "For example application/pdf. Default: derived from the filename."}
        content: {type: string, contentEncoding: base64, description: "The file itself. It counts towards the size of the request, which is usually limited to 512 KiB. Use `url` for larger files."}
        url: {type: string, description: An https URL from which the file is fetched when the e-mail is sent.}
        content_id: {type: string, description: "A name by which `html` can show the file: `<img src=\"cid:…\">`."}

    ResendRequest:
      type: object
      additionalProperties: false
      properties:
        endpoint: {type: string, description: "Only for events: the ID of one endpoint. Only this one gets the event again."}

    BulkResendRequest:
      type: object
      additionalProperties: false
      required: [since]
      properties:
        since: {type: string, format: date-time, description: Only messages that were accepted at this time or later.}
        status: {type: string, enum: [failed, all], default: failed, description: "failed: those that did not arrive."}
        cursor: {type: string, description: "`next_cursor` of the previous answer to the same request."}
    BulkResendResult:
      type: object
      additionalProperties: false
      required: [resent, has_more]
      properties:
        resent: {type: integer, minimum: 0}
        has_more: {type: boolean}
        next_cursor: {type: string, description: "With `has_more`."}

    Receipt:
      type: object
      additionalProperties: false
      required: [id, status, accepted_at]
      properties:
        id: {$ref: "#/components/schemas/Id"}
        status: {$ref: "#/components/schemas/Status"}
        accepted_at: {$ref: "#/components/schemas/Time"}

    BatchLine:
      type: object
      additionalProperties: false
      required: [index]
      properties:
        index: {type: integer, minimum: 0}
        id: {$ref: "#/components/schemas/Id"}
        status: {type: string, enum: [accepted]}
        replayed: {type: boolean, description: "The message had already been accepted with the same `Idempotency-Key`."}
        replicas: {type: integer, enum: [1], description: "The message is on one machine only, as with the header `Forebay-Replicas` for a single message."}
        error: {$ref: "#/components/schemas/Problem"}

    Message:
      type: object
      additionalProperties: false
      required: [id, channel, status, final, priority, accepted_at]
      properties:
        id: {$ref: "#/components/schemas/Id"}
        channel: {$ref: "#/components/schemas/Channel"}
        type: {type: string, description: "What a webhook tells of, such as `invoice.paid`."}
        event: {$ref: "#/components/schemas/Id"}
        to: {type: string}
        status: {$ref: "#/components/schemas/Status"}
        final:
          type: boolean
          description: |
            The status will not change any more, and no callback follows. While a report may still come, this is false: for
            7 days after an e-mail was sent, and for 30 days with WhatsApp. So do not wait for it to learn that a message was sent.
        priority: {$ref: "#/components/schemas/Priority"}
        client_ref: {type: string}
        metadata: {type: object, additionalProperties: {type: string}}
        accepted_at: {$ref: "#/components/schemas/Time"}
        stored_at: {$ref: "#/components/schemas/Time"}
        scheduled_at: {$ref: "#/components/schemas/Time"}
        sent_at: {$ref: "#/components/schemas/Time"}
        delivered_at: {$ref: "#/components/schemas/Time"}
        read_at: {$ref: "#/components/schemas/Time"}
        failed_at: {$ref: "#/components/schemas/Time"}
        expires_at: {$ref: "#/components/schemas/Time"}
        next_attempt_at: {$ref: "#/components/schemas/Time"}
        hold_reason:
          type: string
          description: "What the message is waiting for. scheduled: its `send_at`; retry: the next attempt; store_down: the database;
            breaker_open: a service that is down; throttled: a service that takes fewer messages; channel_stopped, channel_disabled: the
            operator, because the channel has stopped or is disabled; suspended: the operator, who has suspended the account;
            retry_budget: its turn among retries, of which many were rejected (see `hold`);
            backlog: nothing but others, which come first; node_unreachable: a node of the appliance that does not respond."
        hold: {$ref: "#/components/schemas/Hold"}
        provider_id: {type: string}
        duplicate_of: {$ref: "#/components/schemas/Id"}
        resend_of: {$ref: "#/components/schemas/Id", description: "The message or event that this one sends again. If that was sent again before, it is the first one."}
        error: {$ref: "#/components/schemas/Failure"}
        attempts: {type: array, items: {$ref: "#/components/schemas/Attempt"}, description: "If there were many, only the last ones are shown."}
        deliveries:
          type: array
          description: "What became of an event at each endpoint that it went to. The event itself is `stored`, and stays so. Lists
            leave this out."
          items: {$ref: "#/components/schemas/Delivery"}
    Delivery:
      type: object
      description: An event on its way to one endpoint. It is a message of its own, whose `event` names the event.
      additionalProperties: false
      required: [id, endpoint, status, final]
      properties:
        id: {$ref: "#/components/schemas/Id"}
        endpoint: {type: string}
        status: {$ref: "#/components/schemas/Status"}
        final: {type: boolean}
        next_attempt_at: {$ref: "#/components/schemas/Time"}
        hold_reason: {type: string}
        error: {$ref: "#/components/schemas/Failure"}
        attempts: {type: array, items: {$ref: "#/components/schemas/Attempt"}}
    Failure:
      type: object
      description: Why a message did not arrive, or was not sent at the last attempt.
      additionalProperties: false
      required: [code, category, retryable]
      properties:
        code: {type: string}
        category: {type: string}
        retryable: {type: boolean}
        channel_code: {type: string, description: "The provider's own code."}
        message: {type: string}
    Hold:
      type: object
      description: "The limit that the message is waiting for: a rate limit if `hold_reason` is `throttled`, or a retry budget if it
        is `retry_budget`. The limit rises as the provider accepts messages."
      additionalProperties: false
      required: [scope, per_minute]
      properties:
        scope:
          type: string
          enum: [recipient, destination, account, provider]
          description: "Which messages share the limit. destination: your messages to one recipient domain, WhatsApp country and
            template, or webhook URL; provider: those of all accounts that the mail relay, sending number or API is rejecting."
        per_minute: {type: integer, description: How many requests a minute the limit allows at present.}
    Attempt:
      type: object
      additionalProperties: false
      required: [n, at, outcome, duration_ms]
      properties:
        n: {type: integer, minimum: 1, description: The number of the attempt.}
        at: {$ref: "#/components/schemas/Time"}
        outcome:
          type: string
          description: "permanent_failure: the recipient or the content is at fault; unclassified_failure: refused for a reason that is not clear yet;
            temporary_failure: the trouble may pass, so the message is retried; throttled: there were too many messages, so it is retried;
            unknown: the message was sent, but no answer came."
        channel_code: {type: string}
        duration_ms: {type: integer, minimum: 0}
        response:
          type: string
          description: "What the receiver, the mail relay or WhatsApp answered: the first kilobyte, as plain text. Only the last five
            attempts have it, and callbacks do not."

    Canceled:
      type: object
      additionalProperties: false
      required: [canceled, data, has_more]
      properties:
        canceled: {type: integer, minimum: 1}
        has_more: {type: boolean}
        incomplete: {type: boolean, description: "A node or the database did not answer, so there may be other messages. Try again."}
        data: {type: array, items: {$ref: "#/components/schemas/Message"}}
    UsageCount:
      type: object
      additionalProperties: false
      required: [day, channel, status, count]
      properties:
        day: {type: string, format: date}
        channel: {$ref: "#/components/schemas/Channel"}
        status: {$ref: "#/components/schemas/Status"}
        count: {type: integer, minimum: 1}
    Usage:
      type: object
      additionalProperties: false
      required: [account, month, total, data]
      properties:
        account: {type: string}
        month: {type: string}
        total: {type: integer, minimum: 0}
        data:
          type: array
          items: {$ref: "#/components/schemas/UsageCount"}
    Suppression:
      type: object
      additionalProperties: false
      required: [address, reason, created_at]
      properties:
        address: {type: string}
        reason: {$ref: "#/components/schemas/Reason"}
        created_at: {type: string, format: date-time}
    Suppressions:
      type: object
      additionalProperties: false
      required: [data, has_more]
      properties:
        data:
          type: array
          items: {$ref: "#/components/schemas/Suppression"}
        has_more: {type: boolean}
        next_cursor: {type: string, description: "With `has_more`."}
    Page:
      type: object
      additionalProperties: false
      required: [data, has_more]
      properties:
        data: {type: array, items: {$ref: "#/components/schemas/Message"}}
        has_more: {type: boolean, description: "There may be older messages, even if this page is not full."}
        next_cursor: {type: string, description: "With `has_more`."}
        unreachable_nodes:
          type: array
          items: {type: integer}
          description: >-
            Nodes that do not answer. Their messages are missing from this page. Only in a cluster without a database.

    Readiness:
      type: object
      required: [status, checks]
      properties:
        status: {type: string, enum: [ready, degraded, unready]}
        checks: {type: object}

    Problem:
      type: object
      additionalProperties: false
      required: [type, title, status, code]
      properties:
        type: {type: string, pattern: "^/problems/[a-z_]+$"}
        title: {type: string}
        status: {type: integer}
        detail: {type: string}
        instance: {type: string, description: "The request ID."}
        code:
          type: string
          enum: [malformed, unauthenticated, suspended, forbidden, not_found, method_not_allowed, not_acceptable,
                 request_timeout, not_cancelable, not_resendable, in_progress, too_large, unsupported_media_type, invalid, idempotency_mismatch,
                 headers_too_large, rate_limited, burst_limited, too_many_concurrent, overloaded, storage_full, draining, unavailable]
        errors: {type: array, items: {$ref: "#/components/schemas/FieldError"}}
        violated-policies:
          type: array
          description: The limits that were reached, if the status is 429. They have the same names as in RateLimit-Policy.
          items: {type: string, enum: [minute, burst, concurrent, day, month, bytes]}
        retry_after_seconds: {type: integer, minimum: 1}

    FieldError:
      type: object
      additionalProperties: false
      required: [detail]
      properties:
        pointer: {type: string, description: "The field in the body (RFC 6901), for example `#/to`."}
        parameter: {type: string, description: "The query parameter, or the header."}
        detail: {type: string}

    MessageEvent:
      type: object
      additionalProperties: false
      required: [type, timestamp, account, data]
      properties:
        type:
          type: string
          enum: [message.scheduled, message.queued, message.sent, message.delivered, message.read, message.undelivered, message.failed,
                 message.rejected, message.canceled, message.expired, message.duplicate, message.stored, message.suppressed]
        timestamp: {$ref: "#/components/schemas/Time"}
        account: {type: string}
        data: {$ref: "#/components/schemas/Message"}
    EndpointEvent:
      type: object
      additionalProperties: false
      required: [type, timestamp, account, data]
      properties:
        type: {type: string, enum: [endpoint.failing, endpoint.disabled]}
        timestamp: {$ref: "#/components/schemas/Time"}
        account: {type: string}
        data: {$ref: "#/components/schemas/Endpoint"}
    QuotaEvent:
      type: object
      additionalProperties: false
      required: [type, timestamp, account, data]
      properties:
        type: {type: string, enum: [quota.reached]}
        timestamp: {$ref: "#/components/schemas/Time"}
        account: {type: string}
        data:
          type: object
          additionalProperties: false
          required: [period, percent]
          properties:
            period: {type: string, description: "A day or a month of the account's time zone, such as 2026-11-23 or 2026-11."}
            percent: {type: integer, enum: [80, 100]}
            unit: {type: string, enum: [bytes], description: "Only if it is about what may be stored in a day, and not about messages."}
    AlertEvent:
      type: object
      additionalProperties: false
      required: [type, timestamp, node, version, alert]
      properties:
        type: {type: string, enum: [alert.firing, alert.resolved]}
        timestamp: {type: string, format: date-time}
        node: {type: integer, description: The number of the node that raises it.}
        version: {type: string, description: That of the appliance.}
        alert: {$ref: "#/components/schemas/Alert"}
    Alert:
      type: object
      additionalProperties: false
      required: [name, severity, since, summary, remediation]
      properties:
        name: {type: string, description: "It never changes, so you can route by it."}
        subject: {type: string, description: "What it is about if there are several, such as a node."}
        severity: {type: string, enum: [critical, warning, notice]}
        since: {type: string, format: date-time}
        summary: {type: string}
        remediation: {type: string}
