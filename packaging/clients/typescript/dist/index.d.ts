import type * as api from "../openapi.js";
export type * from "../openapi.js";
export { WebhookVerificationError } from "standardwebhooks";
export interface Config {
    /** The server's base URL. Defaults to FOREBAY_URL. */
    url?: string;
    /** The API key. Defaults to FOREBAY_KEY. */
    key?: string;
    /** The signing secret, which only verifyCallback needs. Defaults to FOREBAY_SECRET. */
    secret?: string;
    /**
     * How often a request is attempted; 1 disables retries. Defaults to 6, not counting a
     * submission's 429s while other messages of its account get through.
     */
    maxAttempts?: number;
    /**
     * Limits the concurrent requests of send, sendBatch and publish, for all accounts together.
     * Defaults to 64, and to no limit in a Cloudflare Worker. There, do not set it on a client that
     * several requests share.
     */
    maxInFlight?: number;
    /** The time limit of one attempt. Defaults to 40,000. */
    timeoutMs?: number;
    /** Makes the requests, for example through a proxy. Defaults to the global fetch. */
    fetch?: (url: string, init: RequestInit) => Promise<Response>;
}
export interface CallOptions {
    /** Aborts the call, including its retries. */
    signal?: AbortSignal;
}
export interface SendOptions extends CallOptions {
    /** Makes the call safe to repeat. Defaults to a new UUIDv7, which covers only its own retries. */
    idempotencyKey?: string;
}
export interface Attachment extends Omit<api.Attachment, "content"> {
    /** The file's bytes, such as a Buffer, or a string in base64. */
    content?: string | Uint8Array | ArrayBuffer;
}
export interface Fallback extends Omit<api.Fallback, "attachments"> {
    attachments?: Attachment[] | null;
}
export interface Submission extends Omit<api.Submission, "attachments" | "fallback" | "send_at"> {
    /** A message to send if this one does not arrive. Requires `ttl_seconds`. */
    fallback?: Fallback | null;
    attachments?: Attachment[] | null;
    /** The earliest time at which the message is sent, at most 35 days in the future. */
    send_at?: Date | string | null;
}
/** The time of an event, and further fields of its message, such as `priority`. */
export interface EventOptions extends Omit<Submission, "channel" | "type" | "payload"> {
    /** When the event occurred. Required with an idempotency key; otherwise defaults to now. */
    timestamp?: Date | string;
}
export type SendResult = api.Receipt & Pick<api.BatchLine, "replayed" | "replicas">;
/**
 * With `outcome_open`, no further attempt starts, but one in flight may still arrive. The result
 * may then have no other field than `id`.
 */
export type CancelResult = (api.Message & {
    outcome_open?: undefined;
}) | (Partial<api.Message> & {
    id: string;
    outcome_open: true;
});
/** With `outcome_open`, further messages are stopped but not counted, and some may still arrive. */
export type CancelByReferenceResult = api.Canceled & {
    outcome_open?: true;
};
export type Callback = api.MessageEvent | api.ReplyEvent | api.RecipientEvent | api.EndpointEvent | api.ProviderEvent | api.QuotaEvent;
export type MessageFilter = Omit<NonNullable<api.operations["listMessages"]["parameters"]["query"]>, "accepted_after" | "accepted_before"> & {
    accepted_after?: Date | string;
    accepted_before?: Date | string;
};
/** A request was rejected, or got no usable response. */
export declare class ForebayError extends Error {
    name: string;
    /** The HTTP status. Undefined if no response arrived; the request may then have taken effect. */
    status?: number;
    /** The problem code, such as `rate_limited`. Undefined if the response is not from Forebay. */
    code?: api.Problem["code"];
    problem?: api.Problem;
    /** The number of seconds after which the request may succeed. */
    retryAfter?: number;
    /** Set by sendBatch: the results of the leading messages that were completed before the error. */
    results?: api.BatchLine[];
    /** Whether the call may succeed if it is repeated later. */
    get temporary(): boolean;
}
/**
 * Returns the message that `publish` sends, for a batch or the outbox table. Its payload is
 * `{type, timestamp, data}`, so the signature covers the event's type and time.
 */
export declare function eventMessage(type: string, data: unknown, { timestamp, ...fields }?: EventOptions): Submission;
/** A client for the Forebay API. Every call retries temporary failures. */
export declare class Forebay {
    #private;
    constructor({ url, key, secret, maxAttempts, maxInFlight, timeoutMs, fetch, }?: Config);
    /**
     * Returns a client that acts for one account of a platform key. With `plan`, its requests create
     * the account with that plan or move the account to it.
     */
    account(id: string, { plan }?: {
        plan?: string;
    }): Forebay;
    /** Submits a message, and resolves when the message is durable. */
    send(message: Submission, options?: SendOptions): Promise<SendResult>;
    /**
     * Submits messages in order, waiting for rate limits, and returns one result for each: an `id`,
     * or the `error` for which the message was permanently rejected. If the batch cannot be
     * completed, the ForebayError has the `results` so far.
     */
    sendBatch(messages: Iterable<Submission>, { signal, ...others }?: CallOptions): Promise<api.BatchLine[]>;
    /** Sends `{type, timestamp, data}` to every endpoint that subscribes to the type. */
    publish(type: string, data: unknown, { idempotencyKey, signal, ...options }?: EventOptions & SendOptions): Promise<SendResult>;
    readonly messages: {
        get: (id: string, options?: CallOptions) => Promise<api.Message>;
        /** Iterates over all matching messages, newest first. `limit` is the page size. */
        list: (filter?: MessageFilter, options?: CallOptions) => AsyncGenerator<api.Message>;
        /**
         * Stops a pending message. It is canceled unless the result has `outcome_open`. If the message
         * has finished, the error has the code `not_cancelable`.
         */
        cancel: (id: string, options?: CallOptions) => Promise<CancelResult>;
        /**
         * Stops all pending messages that have the `client_ref`. It is not an error if there are none.
         * The result can include messages that were canceled earlier.
         */
        cancelByReference: (clientRef: string, options?: CallOptions) => Promise<CancelByReferenceResult>;
        /** Counts the stored messages that have the `client_ref`, by channel and status. */
        countByReference: (client_ref: string, options?: CallOptions) => Promise<api.MessageCounts>;
    };
    readonly suppressions: {
        /** Iterates over the suppression list, sorted by address. */
        list: (options?: CallOptions) => AsyncGenerator<api.Suppression>;
        add: (address: string, entry?: api.NewSuppression, options?: CallOptions) => Promise<void>;
        /** Removes the address's entries, or those with the `scope`. There need not be any. */
        remove: (address: string, filter?: {
            scope?: api.SuppressionScope;
        }, options?: CallOptions) => Promise<void>;
    };
    /** The providers at which the account has its own number or credentials. */
    readonly providers: {
        /** Includes the providers whose settings the account has yet to set. */
        list: (options?: CallOptions) => Promise<api.Provider[]>;
        get: (name: string, options?: CallOptions) => Promise<api.Provider>;
        /** Replaces all of the account's settings for the provider. */
        set: (name: string, settings: api.ProviderSettings, options?: CallOptions) => Promise<api.Provider>;
        /** Removes the account's settings for the provider. Waiting messages fail. */
        delete: (name: string, options?: CallOptions) => Promise<void>;
    };
    readonly endpoints: {
        create: (endpoint: api.NewEndpoint, options?: CallOptions) => Promise<api.Endpoint>;
        list: (options?: CallOptions) => Promise<api.Endpoint[]>;
        get: (id: string, options?: CallOptions) => Promise<api.Endpoint>;
        /** Changes the given fields and keeps the others. */
        update: (id: string, changes: api.EndpointChanges, options?: CallOptions) => Promise<api.Endpoint>;
        /** Deletes the endpoint and cancels its pending messages. */
        delete: (id: string, options?: CallOptions) => Promise<void>;
        enable: (id: string, options?: CallOptions) => Promise<api.Endpoint>;
        disable: (id: string, options?: CallOptions) => Promise<api.Endpoint>;
        secret: (id: string, options?: CallOptions) => Promise<api.EndpointSecret>;
        /** Creates a new signing secret. For one day, requests are signed with both secrets. */
        rotateSecret: (id: string, options?: CallOptions) => Promise<api.EndpointSecret>;
        /** Sends a test event and returns the receiver's response. A retry sends another one. */
        test: (id: string, event?: api.EndpointTestEvent, options?: CallOptions) => Promise<api.EndpointTest>;
    };
    /** Creates a link to the portal in which a customer manages the account's endpoints. */
    portalLink(link?: api.NewPortalLink, options?: CallOptions): Promise<api.PortalLink>;
    /**
     * Returns the event in a callback. Throws WebhookVerificationError if the signature is wrong or
     * its time is more than five minutes off.
     */
    verifyCallback(rawBody: string | Uint8Array, headers: Headers | Record<string, string | string[] | undefined>): Callback;
    /** Calls any JSON operation of the API, such as `request("GET", "/v1/limits")`. */
    request<T>(method: string, path: string, body?: object, options?: SendOptions): Promise<T>;
}
