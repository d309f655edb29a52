# GET /admin/v1/openapi.yaml is this file, with paths in place of `shapes`. These are made from the table of operations
# (openapi.go). `shapes` adds by route what the table does not know: bodies, answers, headers. Each route for billing needs that.

openapi: 3.1.0
info:
  title: Forebay, for operators and billing systems
  version: "1"
  summary: What your role may ask for.
  description: |
    These routes are on the ops listener (`http.ops_listen`). Each needs a token with one of the roles that it names, which you
    create with `forebay token create NAME --role ROLE`. Changes take effect on all nodes within a second.

    Bodies and answers are described for the routes that the role `billing` may use.
    That role cannot create keys or set an account's `callback_url`: with either, it could read whom the account writes to.

    PUT and PATCH change only the fields in their body, so you can repeat every request safely. To avoid overwriting somebody
    else's change, send the `ETag` that you got as `If-Match`: if the account, key or plan has changed since then, the answer is
    412. (The `ETag` of a key also changes when the time of its last use is updated, at most once an hour.)
servers:
  - url: /admin/v1

components:
  securitySchemes:
    token: {type: http, scheme: bearer}
  parameters:
    IfMatch: {name: If-Match, in: header, description: The ETag of the version that you want to change., schema: {type: string}}
  requestBodies:
    AccountChange: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/AccountChange"}}}}
  responses:
    Account:
      description: The account as it is now.
      headers: {ETag: {schema: {type: string}}}
      content: {application/json: {schema: {$ref: "#/components/schemas/Account"}}}
    Plan:
      description: The plan as it is now.
      headers: {ETag: {schema: {type: string}}}
      content: {application/json: {schema: {$ref: "#/components/schemas/Plan"}}}
    Problem:
      description: Problem details (RFC 9457), as in the API for clients. `code` is stable.
      content: {application/problem+json: {schema: {type: object, required: [code, status], properties: {code: {type: string}, status: {type: integer}, detail: {type: string}}}}}
  schemas:
    AccountChange:
      type: object
      properties:
        plan: {type: string, description: The name of its plan.}
        name: {type: string}
        time_zone: {type: string, description: "Time zone for its daily and monthly quotas, such as Europe/Berlin. Default: UTC."}
        providers: {type: string, description: "Its own senders, separated by commas, the preferred one first. Empty: those of its plan."}
        suspended: {type: boolean}
    Account:
      type: object
      required: [id, name, plan, suspended, created_at, keys]
      properties:
        id: {type: string}
        name: {type: string}
        plan: {type: string}
        callback_url: {type: string}
        time_zone: {type: string}
        providers: {type: string}
        suspended: {type: boolean}
        created_at: {type: string, format: date-time}
        keys: {type: integer, description: Number of valid keys.}
        version: {type: integer}
    Key:
      type: object
      required: [id, account, test, created_at]
      properties:
        id: {type: string}
        account: {type: string}
        label: {type: string}
        test: {type: boolean}
        scopes: {enum: [send, read]}
        created_at: {type: string, format: date-time}
        last_used_at: {type: string, format: date-time}
        expires_at: {type: string, format: date-time}
        revoked_at: {type: string, format: date-time}
        version: {type: integer}
    Plan:
      type: object
      description: The fields are those of `rate_limiting.plans.PLAN` in the configuration.
      properties:
        name: {type: string}
        requests_per_minute: {type: integer}
        burst: {type: integer}
        concurrent: {type: integer}
        per_day: {type: integer, description: "Messages in a day of the account's time zone. 0: no limit."}
        per_month: {type: integer}
        bytes_per_day: {type: string, description: "What an account may store in such a day, for example 5GiB. 0: no limit."}
        endpoints: {type: integer, description: Endpoints that an account may have.}
        highest_priority: {enum: [critical, high, normal, low]}
        mode: {enum: [enforce, shadow]}
        channels: {type: array, items: {enum: [archive, whatsapp, email, webhook, http]}}
        providers: {type: array, items: {type: string}}
        text_retention: {type: string, description: "Such as 7d. 0s: as long as the record."}
        version: {type: integer}

shapes:
  GET /accounts:
    responses:
      "200": {description: "All accounts, by id.", content: {application/json: {schema: {type: object, properties: {data: {type: array, items: {$ref: "#/components/schemas/Account"}}}}}}}
  POST /accounts:
    requestBody: {required: true, content: {application/json: {schema: {type: object, required: [id, plan], properties: {id: {type: string}, plan: {type: string, description: The name of its plan.}, name: {type: string}}}}}}
    responses:
      "201": {$ref: "#/components/responses/Account"}
  GET /accounts/:account:
    responses:
      "200": {$ref: "#/components/responses/Account"}
  PUT /accounts/:account:
    parameters: [{$ref: "#/components/parameters/IfMatch"}]
    requestBody: {$ref: "#/components/requestBodies/AccountChange"}
    responses:
      "200": {$ref: "#/components/responses/Account"}
      "201": {$ref: "#/components/responses/Account"}
  PATCH /accounts/:account:
    parameters: [{$ref: "#/components/parameters/IfMatch"}]
    requestBody: {$ref: "#/components/requestBodies/AccountChange"}
    responses:
      "200": {$ref: "#/components/responses/Account"}
  DELETE /accounts/:account:
    parameters:
      - $ref: "#/components/parameters/IfMatch"
      - {name: waiting, in: query, description: What happens to messages that still wait. Required if there are any., schema: {enum: [cancel, send]}}
    responses:
      "204": {description: The account is deleted.}
  GET /accounts/:account/keys:
    responses:
      "200": {description: "The keys, without their secrets.", content: {application/json: {schema: {type: object, properties: {data: {type: array, items: {$ref: "#/components/schemas/Key"}}}}}}}
  DELETE /accounts/:account/keys/:key: &revokeKey
    parameters: [{$ref: "#/components/parameters/IfMatch"}]
    responses:
      "200": {description: The revoked key., content: {application/json: {schema: {$ref: "#/components/schemas/Key"}}}}
  DELETE /keys/:key: *revokeKey
  GET /plans:
    responses:
      "200": {description: "All plans, by name.", content: {application/json: {schema: {type: object, properties: {data: {type: array, items: {$ref: "#/components/schemas/Plan"}}}}}}}
  GET /plans/:plan:
    responses:
      "200": {$ref: "#/components/responses/Plan"}
  PUT /plans/:plan:
    description: The change holds until the next one, by this route or in a configuration file. A restart does not undo it.
    parameters: [{$ref: "#/components/parameters/IfMatch"}]
    requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/Plan"}}}}
    responses:
      "200": {$ref: "#/components/responses/Plan"}
  DELETE /plans/:plan:
    description: While an account is on the plan, the answer is 409 `in_use`. A restart does not bring the plan back, even if a configuration file has it.
    parameters: [{$ref: "#/components/parameters/IfMatch"}]
    responses:
      "204": {description: The plan is deleted.}
  GET /operations:
    responses:
      "200": {description: "Their routes, such as `GET /accounts/:account`.", content: {application/json: {schema: {type: object, properties: {data: {type: array, items: {type: string}}}}}}}
  GET /openapi.yaml:
    responses:
      "200": {description: OpenAPI 3.1., content: {application/yaml: {schema: {type: string}}}}
