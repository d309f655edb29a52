// The shapes of API responses, for the JSDoc types of the pages.
import type * as v1 from "../packaging/clients/typescript/openapi";
import type { AdminClient } from "./static/admin.js";

export type { Attempt, Endpoint, EndpointDelivery, Message } from "../packaging/clients/typescript/openapi";

/** A message as the admin API shows it: httpapi.MessageView. */
export interface AdminMessage extends v1.Message {
  account?: string;
  node?: number;
  trace_id?: string;
  callback?: boolean;
  hold_cause?: string;
  endpoint_url?: string;
  provider?: string;
  provider_assumed?: boolean;
  resend_refusal?: string;
  fallback_message?: AdminMessage;
}

/** An entry of a suppression list that concerns a message: tracking.SuppressionView. */
export interface MessageSuppression extends v1.Suppression {
  blocks: boolean;
  removable: boolean;
}

/** What a message's page knows besides the message itself. */
export interface MessageContext {
  suppressions: MessageSuppression[];
  /** The account's other messages with the same reference. */
  related: AdminMessage[];
}

/** The client in static/admin.js. app.js adds the URL of the public API to it. */
export interface Admin extends AdminClient {
  publicAPIURL?: string;
  request(route: string, options?: { path?: string[]; query?: object }): Promise<any>;
}
