// The Forebay client for Node.js. `make generate` compiles src/index.ts into dist/, which is
// committed so that the package can be installed from a checkout without a build step.
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { Webhook } from "standardwebhooks";
export { WebhookVerificationError } from "standardwebhooks";
/** A longer Retry-After, as for an exhausted daily quota, is reported instead of awaited. */
const MAX_RETRY_AFTER_SECONDS = 60;
/** Limits how many messages are uploaded again when a batch stops at a rate limit. */
const MAX_BATCH_LINES = 500;
const TEMPORARY_STATUSES = [408, 429, 500, 502, 503, 504];
/** A request was rejected, or got no usable response. */
export class ForebayError extends Error {
    name = "ForebayError";
}
/**
 * Returns the message that `publish` sends, for a batch or the outbox table. Its payload is
 * `{type, timestamp, data}`, so the signature covers the event's type and time.
 */
export function eventMessage(type, data, { timestamp, ...fields } = {}) {
    if (fields.idempotency_key && !timestamp) {
        throw new TypeError("an event with an idempotency key needs a timestamp that is the same in every call; " +
            "pass the time at which the event occurred");
    }
    const payload = { type, timestamp: new Date(timestamp ?? Date.now()).toISOString(), data };
    return { ...fields, channel: "webhook", type, payload };
}
/** A client for the Forebay API. Every call retries temporary failures. */
export class Forebay {
    #config;
    #accountHeaders = {};
    constructor({ url = process.env.FOREBAY_URL ?? "", key = process.env.FOREBAY_KEY ?? "", secret = process.env.FOREBAY_SECRET ?? "", maxAttempts = 6, timeoutMs = 40_000, } = {}) {
        if (!/^https?:\/\/[^@]+$/.test(url) || !URL.canParse(url)) {
            throw new TypeError("pass url or set FOREBAY_URL to a URL such as https://forebay.example");
        }
        if (!/^[!-~]+$/.test(key.trim())) {
            throw new TypeError("pass key or set FOREBAY_KEY to one API key");
        }
        url = url.replace(/\/+$/, "");
        this.#config = { url, key: key.trim(), secret, maxAttempts, timeoutMs };
    }
    /**
     * Returns a client that acts for one account of a platform key. With `plan`, its requests create
     * the account with that plan or move the account to it.
     */
    account(id, { plan } = {}) {
        if (!id)
            throw new TypeError("the account ID is missing");
        const client = new Forebay(this.#config);
        client.#accountHeaders = { "Forebay-Account": id, ...(plan && { "Forebay-Plan": plan }) };
        return client;
    }
    /** Submits a message, and resolves when the message is durable. */
    async send(message, options = {}) {
        const { idempotency_key, ...body } = message;
        const idempotencyKey = options.idempotencyKey || idempotency_key || undefined;
        const request = jsonRequest("POST", body, { ...options, idempotencyKey });
        const { value, headers } = await this.#attemptWithRetries("/v1/messages", request, parseResult);
        if (headers.has("Idempotent-Replayed"))
            value.replayed = true;
        if (headers.get("Forebay-Replicas") === "1")
            value.replicas = 1;
        return value;
    }
    /**
     * Submits messages in order, waiting for rate limits, and returns one result for each: an `id`,
     * or the `error` for which the message was permanently rejected. If the batch cannot be
     * completed, the ForebayError has the `results` so far.
     */
    async sendBatch(messages, { signal } = {}) {
        const lines = Array.from(messages, (message) => JSON.stringify({ ...message, idempotency_key: message.idempotency_key || randomUUID() }));
        const headers = { "Content-Type": "application/x-ndjson" };
        const parse = (text) => text.trim().split("\n").map(parseResult);
        const results = [];
        for (let failures = 0; results.length < lines.length;) {
            const body = lines.slice(results.length, results.length + MAX_BATCH_LINES).join("\n");
            try {
                const request = { method: "POST", headers, body, signal };
                const { value } = await this.#attempt("/v1/messages/batch?ordered=true", request, parse);
                for (const line of value) {
                    const error = line.error && problemError(line.error);
                    if (error && isTemporary(error))
                        throw error;
                    results.push({ ...line, index: results.length });
                    failures = 0;
                }
            }
            catch (error) {
                if (error instanceof ForebayError)
                    error.results = results;
                await this.#waitOrThrow(error, ++failures, signal);
            }
        }
        return results;
    }
    /** Sends `{type, timestamp, data}` to every endpoint that subscribes to the type. */
    async publish(type, data, { idempotencyKey, signal, ...options } = {}) {
        const message = eventMessage(type, data, { idempotency_key: idempotencyKey, ...options });
        return this.send(message, { signal });
    }
    messages = {
        get: (id, options) => this.request("GET", messagePath(id), undefined, options),
        /** Iterates over all matching messages, newest first. `limit` is the page size. */
        list: (filter = {}, options) => this.#paginate("/v1/messages", filter, options),
    };
    suppressions = {
        /** Iterates over the suppression list, sorted by address. */
        list: (options) => this.#paginate("/v1/suppressions", { limit: 100 }, options),
    };
    endpoints = {
        create: (endpoint, options) => this.request("POST", "/v1/endpoints", endpoint, options),
        list: async (options) => (await this.request("GET", "/v1/endpoints", undefined, options)).data,
        get: (id, options) => this.request("GET", endpointPath(id), undefined, options),
        /** Changes the given fields and keeps the others. */
        update: (id, changes, options) => this.request("PATCH", endpointPath(id), changes, options),
        /** Deletes the endpoint and cancels its pending messages. */
        delete: (id, options) => this.request("DELETE", endpointPath(id), undefined, options),
        enable: (id, options) => this.request("POST", `${endpointPath(id)}/enable`, undefined, options),
        disable: (id, options) => this.request("POST", `${endpointPath(id)}/disable`, undefined, options),
        secret: (id, options) => this.request("GET", `${endpointPath(id)}/secret`, undefined, options),
        /** Creates a new signing secret. For one day, requests are signed with both secrets. */
        rotateSecret: (id, options) => this.request("POST", `${endpointPath(id)}/secret/rotate`, undefined, options),
        /** Sends a test event and returns the receiver's response. A retry sends another one. */
        test: (id, event = {}, options) => this.request("POST", `${endpointPath(id)}/test`, event, options),
    };
    /** Creates a link to the portal in which a customer manages the account's endpoints. */
    portalLink(link = {}, options) {
        return this.request("POST", "/v1/portal", link, options);
    }
    /**
     * Returns the event in a callback. Throws WebhookVerificationError if the signature is wrong or
     * its time is more than five minutes off.
     */
    verifyCallback(rawBody, headers) {
        if (!this.#config.secret) {
            throw new TypeError("pass secret or set FOREBAY_SECRET to verify callbacks");
        }
        if (typeof rawBody !== "string" && !ArrayBuffer.isView(rawBody)) {
            throw new TypeError("pass the request body as a string or Buffer, before it is parsed");
        }
        const fields = Symbol.iterator in headers ? Object.fromEntries(headers) : headers;
        const verifier = new Webhook(this.#config.secret);
        return verifier.verify(rawBody, fields);
    }
    /** Calls any JSON operation of the API, such as `request("GET", "/v1/limits")`. */
    async request(method, path, body, options) {
        const request = jsonRequest(method, body, options);
        return (await this.#attemptWithRetries(path, request, JSON.parse)).value;
    }
    async *#paginate(path, filter, options) {
        const query = new URLSearchParams(Object.entries(filter).filter(([, value]) => value != null));
        let page;
        let incomplete = false;
        do {
            // Forebay first reads + as a plus sign, so spaces are percent-encoded.
            const target = `${path}?${query.toString().replaceAll("+", "%20")}`;
            page = await this.request("GET", target, undefined, options);
            yield* page.data;
            incomplete ||= Boolean(page.unreachable_nodes?.length);
            query.set("cursor", page.next_cursor ?? "");
        } while (page.has_more);
        if (incomplete)
            throw new ForebayError("the list is incomplete, because a node is unreachable");
    }
    async #attemptWithRetries(path, request, parse) {
        for (let failures = 0;;) {
            try {
                return await this.#attempt(path, request, parse);
            }
            catch (error) {
                await this.#waitOrThrow(error, ++failures, request.signal ?? undefined);
            }
        }
    }
    async #attempt(path, request, parse) {
        const { url, key, timeoutMs } = this.#config;
        const headers = new Headers({ ...this.#accountHeaders, ...request.headers });
        headers.set("Authorization", `Bearer ${key}`);
        const timeout = new AbortController();
        const timer = setTimeout(() => timeout.abort(new Error("timed out")), timeoutMs);
        const signal = AbortSignal.any([timeout.signal, ...(request.signal ? [request.signal] : [])]);
        let response, text;
        try {
            // Following a redirect could turn the POST into a GET, which would look like a success.
            response = await fetch(url + path, { ...request, headers, signal, redirect: "manual" });
            text = await response.text();
        }
        catch (cause) {
            request.signal?.throwIfAborted();
            const reason = cause.cause?.message || cause.cause?.code || cause.message;
            throw new ForebayError(`no response from ${url}: ${reason}`, { cause });
        }
        finally {
            clearTimeout(timer);
        }
        const { status } = response;
        let problem;
        try {
            const isEmpty = status === 204 && request.method !== "POST";
            if (isEmpty)
                return { value: undefined, headers: response.headers };
            if (response.ok)
                return { value: parse(text), headers: response.headers };
            problem = JSON.parse(text);
        }
        catch {
            // A body of another form comes from a proxy or another server, and is reported below.
        }
        if (problem?.code && problem.status === status)
            throw problemError(problem);
        const retryAfter = Number(response.headers.get("Retry-After")) || undefined;
        const message = `${url} responded with ${status}, which is not from Forebay`;
        throw Object.assign(new ForebayError(message), { status, retryAfter });
    }
    /** Waits until the next attempt is due, or throws the error if there is to be none. */
    async #waitOrThrow(error, failures, signal) {
        if (!(error instanceof ForebayError) || !isTemporary(error))
            throw error;
        const seconds = error.retryAfter ?? Math.min(2 ** failures / 4, 8);
        if (failures >= this.#config.maxAttempts || seconds > MAX_RETRY_AFTER_SECONDS)
            throw error;
        await sleep(1000 * seconds + 250 * Math.random(), undefined, { signal });
    }
}
const messagePath = (id) => `/v1/messages/${encodeURIComponent(id)}`;
const endpointPath = (id) => `/v1/endpoints/${encodeURIComponent(id)}`;
function jsonRequest(method, body, options = {}) {
    const headers = {};
    if (method !== "GET") {
        // The key is quoted, because a bare header value cannot carry every character.
        headers["Idempotency-Key"] = JSON.stringify(options.idempotencyKey || randomUUID());
    }
    if (body)
        headers["Content-Type"] = "application/json";
    return { method, headers, body: body && JSON.stringify(body), signal: options.signal };
}
/** Parses a receipt or a batch line. Another server's success response must not count as one. */
function parseResult(text) {
    const result = JSON.parse(text);
    if ((result.id && result.status) || (result.error && "index" in result))
        return result;
    throw new SyntaxError("not the result of a submission");
}
function problemError(problem) {
    const { status, code, retry_after_seconds: retryAfter } = problem;
    const fields = problem.errors?.map((field) => `${field.pointer?.slice(2) ?? field.parameter ?? ""} ${field.detail}`);
    const detail = problem.detail ?? problem.title;
    const text = fields ? `${detail.replace(/\.$/, "")}: ${fields.join("; ")}` : detail;
    const message = `${text} (${code})`;
    return Object.assign(new ForebayError(message), { status, code, problem, retryAfter });
}
function isTemporary({ status, retryAfter }) {
    return status === undefined || retryAfter !== undefined || TEMPORARY_STATUSES.includes(status);
}
