// The parts of /status.json that the status page's checked files use. monitor.Status in the Go code
// describes the fields. Times are in RFC 3339.
/// <reference lib="es2024" />

export interface Status {
  node: number;
  at: string;
  alerts?: Alert[];
  silenced_alerts?: Alert[];
  deliveries: Deliveries;
  pressure?: { level: string; signals?: PressureSignal[] };
  memory?: { used_bytes: number; limit_bytes: number };
  intake: Intake;
  wal: WAL;
  store: Store;
  channels?: Provider[];
  failing_providers?: { provider: string; since: string; cause: string }[];
  breakers?: Breaker[];
  webhooks?: { backlog?: { messages: number } };
  limiter?: Limiter;
  raft: { leader: number; term: number; members?: Member[] };
  config: Config;
}

export interface Alert {
  name: string;
  subject?: string;
  severity: string;
  since: string;
  summary: string;
  remediation: string;
  ended?: boolean;
}

export interface Deliveries {
  channels: { name: string; last_hour: { failed: number } }[];
  hour?: { start: string; uncounted_nodes?: number[] };
}

export type Quantiles = Record<"p50" | "p90" | "p99", number>;

export interface PressureSignal {
  name: string;
  value: number;
  level?: string;
  detail?: string;
}

export interface Intake {
  rate: number;
  accepted_total: number;
  rejected?: Record<string, number>;
  rejected_rate: number;
  error_rate: number;
  latency: Quantiles;
}

export interface WAL {
  backlog: Record<string, number>;
  oldest_age_seconds: number;
  backpressure: boolean;
  capacity?: number;
  disk_bytes: number;
  disk_limit_bytes?: number;
  exempt_bytes?: number;
  free_bytes?: number;
  disk_usage?: Record<"waiting" | "retained" | "replicas" | "deleted" | "idempotency_keys", number>;
  verified_at?: string;
  append_latency: Quantiles;
}

export interface Store {
  kind: string;
  up: boolean;
  waiting_for_cluster?: boolean;
  read_only?: boolean;
  down_since?: string;
  detail?: string;
  rate: number;
  batch_size: number;
  latency: Quantiles;
  pool?: { acquired: number; idle: number; max: number };
}

/** Provider describes a provider, or the webhook channel. */
export interface Provider {
  name: string;
  channel: string;
  rate: number;
  queued: number;
  in_flight: number;
  deferred: number;
  failed: number;
  stop_reason?: string;
  mailbox_error?: string;
  throttled_until?: string;
}

export interface Breaker {
  name: string;
  state: string;
  since?: string;
  reason?: string;
  next_probe?: string;
  open_on?: number[];
  forced?: string;
  forced_by?: string;
  forced_at?: string;
}

export interface Limiter {
  mode: string;
  leases: number;
  commands_per_second: number;
  limited: number;
  top_accounts?: AccountTraffic[];
  top_accounts_partial?: boolean;
  window_seconds?: number;
}

export interface AccountTraffic {
  account: string;
  plan: string;
  rate: number;
  limit: number;
}

export interface Member {
  node: number;
  address: string;
  role: string;
  reachable?: boolean;
  incompatible?: string;
  version?: string;
  summary?: NodeSummary;
  queues?: { owner: number; waiting: number }[];
}

export interface NodeSummary {
  version: string;
  uptime_seconds: number;
  health: string;
  alerts: number;
  rate: number;
  backlog: number;
  unsent: number;
}

export interface Config {
  version: number;
  loaded_at: string;
  drift?: string[];
  last_error?: string;
  history?: ConfigVersion[];
}

export interface ConfigVersion {
  version: number;
  at: string;
  actor: string;
  outcome: string;
  changed?: string[];
}
