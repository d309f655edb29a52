openapi: 3.1.0
info:
  title: Forebay, for billing systems
  version: "1"
  summary: Accounts, their keys, and plans.
  description: |
    These routes are on the ops listener (`http.ops_listen`). They need a token with the role `billing`, which you create with
    `forebay token create NAME --role billing`. Changes take effect on all nodes within a second.

    This role cannot create keys or set an account's `callback_url`: with either, it could read whom the account writes to.

    PUT and PATCH change only the fields in their body, so you can repeat every request safely. To avoid overwriting somebody
    else's change, send the `ETag` that you got as `If-Match`: if the account, key or plan has changed since then, the answer is
    412. (The `ETag` of a key also changes when the time of its last use is updated, at most once an hour.)
servers:
  - url: /admin/v1
security:
  - token: []

paths:
  /accounts:
    get:
      summary: List the accounts
      responses:
        "200": {description: "All accounts, by id.", content: {application/json: {schema: {type: object, properties: {data: {type: array, items: {$ref: "#/components/schemas/Account"}}}}}}}
        default: {$ref: "#/components/responses/Problem"}
    post:
      summary: Create an account
      requestBody: {required: true, content: {application/json: {schema: {allOf: [{$ref: "#/components/schemas/AccountChange"}, {type: object, required: [id, tier], properties: {id: {type: string}}}]}}}}
      responses:
        "201": {$ref: "#/components/responses/Account"}
        default: {$ref: "#/components/responses/Problem"}
  /accounts/{account}:
    parameters: [{$ref: "#/components/parameters/account"}]
    get:
      summary: Show an account
      responses:
        "200": {$ref: "#/components/responses/Account"}
        default: {$ref: "#/components/responses/Problem"}
    put:
      summary: Change an account, or create it
      parameters: [{$ref: "#/components/parameters/IfMatch"}]
      requestBody: {$ref: "#/components/requestBodies/AccountChange"}
      responses:
        "200": {$ref: "#/components/responses/Account"}
        "201": {$ref: "#/components/responses/Account"}
        default: {$ref: "#/components/responses/Problem"}
    patch:
      summary: Change an account
      parameters: [{$ref: "#/components/parameters/IfMatch"}]
      requestBody: {$ref: "#/components/requestBodies/AccountChange"}
      responses:
        "200": {$ref: "#/components/responses/Account"}
        default: {$ref: "#/components/responses/Problem"}
    delete:
      summary: Delete an account and its keys
      parameters:
        - $ref: "#/components/parameters/IfMatch"
        - {name: waiting, in: query, description: What happens to messages that still wait. Required if there are any., schema: {enum: [cancel, send]}}
      responses:
        "204": {description: The account is deleted.}
        default: {$ref: "#/components/responses/Problem"}
  /accounts/{account}/keys:
    parameters: [{$ref: "#/components/parameters/account"}]
    get:
      summary: List keys, revoked ones too
      responses:
        "200": {description: "The keys, without their secrets.", content: {application/json: {schema: {type: object, properties: {data: {type: array, items: {$ref: "#/components/schemas/Key"}}}}}}}
        default: {$ref: "#/components/responses/Problem"}
  /accounts/{account}/keys/{key}:
    parameters: [{$ref: "#/components/parameters/account"}, {$ref: "#/components/parameters/key"}]
    delete: &revokeKey
      summary: Revoke a key
      parameters: [{$ref: "#/components/parameters/IfMatch"}]
      responses:
        "200": {description: The revoked key., content: {application/json: {schema: {$ref: "#/components/schemas/Key"}}}}
        default: {$ref: "#/components/responses/Problem"}
  /keys/{key}:
    parameters: [{$ref: "#/components/parameters/key"}]
    delete: *revokeKey
  /plans:
    get:
      summary: List the plans
      responses:
        "200": {description: "All plans, by name.", content: {application/json: {schema: {type: object, properties: {data: {type: array, items: {$ref: "#/components/schemas/Plan"}}}}}}}
        default: {$ref: "#/components/responses/Problem"}
  /plans/{plan}:
    parameters: [{name: plan, in: path, required: true, schema: {type: string}}]
    get:
      summary: Show a plan
      responses:
        "200": {$ref: "#/components/responses/Plan"}
        default: {$ref: "#/components/responses/Problem"}
    put:
      summary: Change a plan, or create one
      description: The change holds until the next one, by this route or in a configuration file. A restart does not undo it.
      parameters: [{$ref: "#/components/parameters/IfMatch"}]
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/Plan"}}}}
      responses:
        "200": {$ref: "#/components/responses/Plan"}
        default: {$ref: "#/components/responses/Problem"}
    delete:
      summary: Delete a plan
      description: While an account is on the plan, the answer is 409 `in_use`. A restart does not bring the plan back, even if a configuration file has it.
      parameters: [{$ref: "#/components/parameters/IfMatch"}]
      responses:
        "204": {description: The plan is deleted.}
        default: {$ref: "#/components/responses/Problem"}
  /openapi.yaml:
    get:
      summary: This description
      responses:
        "200": {description: OpenAPI 3.1., content: {application/yaml: {schema: {type: string}}}}
        default: {$ref: "#/components/responses/Problem"}

components:
  securitySchemes:
    token: {type: http, scheme: bearer}
  parameters:
    account: {name: account, in: path, required: true, schema: {type: string}}
    key: {name: key, in: path, required: true, description: The key's id., schema: {type: string}}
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
        tier: {type: string, description: The name of its plan.}
        name: {type: string}
        time_zone: {type: string, description: "Time zone for its daily and monthly quotas, such as Europe/Berlin. Default: UTC."}
        senders: {type: string, description: "Its own senders, separated by commas, the preferred one first. Empty: those of its plan."}
        suspended: {type: boolean}
    Account:
      type: object
      required: [id, name, tier, suspended, created_at, keys]
      properties:
        id: {type: string}
        name: {type: string}
        tier: {type: string}
        callback_url: {type: string}
        time_zone: {type: string}
        senders: {type: string}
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
        rights: {enum: [send, read]}
        created_at: {type: string, format: date-time}
        last_used_at: {type: string, format: date-time}
        expires_at: {type: string, format: date-time}
        revoked_at: {type: string, format: date-time}
        version: {type: integer}
    Plan:
      type: object
      description: The fields are those of `rate_limiting.tiers.PLAN` in the configuration.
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
        channels: {type: array, items: {enum: [store, whatsapp, email, webhook, http]}}
        senders: {type: array, items: {type: string}}
        text_retention: {type: string, description: "Such as 7d. 0s: as long as the record."}
        version: {type: integer}
