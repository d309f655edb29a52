package appliancetest

import (
	"context"
	"io"
	"net/url"
	"strconv"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/delivery"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/internal/limits"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/internal/reload"
	"forebay/appliance/internal/tracking"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/roster"
	"forebay/wal/message"
)

// Admin is a typed client for the routes of the admin API (/admin/v1).
type Admin struct{ *admin.Client }

// NewAdmin returns a client that connects to the admin socket at path.
func NewAdmin(path string) Admin { return Admin{admin.NewSocketClient(path)} }

func adminCall[T any](ctx context.Context, c Admin, method, path string, body any) (T, error) {
	return admin.Call[T](ctx, c.Client, method+" "+path, body)
}

func adminGet[T any](ctx context.Context, c Admin, path string) (T, error) {
	return adminCall[T](ctx, c, "GET", path, nil)
}

func adminPost[T any](ctx context.Context, c Admin, path string, body any) (T, error) {
	return adminCall[T](ctx, c, "POST", path, body)
}

func adminGetList[T any](ctx context.Context, c Admin, path string) ([]T, error) {
	response, err := adminGet[admin.ListResponse[T]](ctx, c, path)
	return response.Data, err
}

// Status returns the node's status.
func (c Admin) Status(ctx context.Context) (monitor.Status, error) {
	return admin.CallWithTimeout[monitor.Status](ctx, c.Client, "GET /status")
}

// Accounts lists all accounts.
func (c Admin) Accounts(ctx context.Context) ([]account.Account, error) {
	return adminGetList[account.Account](ctx, c, "/accounts")
}

// Account returns the account with the given ID.
func (c Admin) Account(ctx context.Context, id string) (account.Account, error) {
	return adminGet[account.Account](ctx, c, joinPath("/accounts", id))
}

// CreateAccount creates an account.
func (c Admin) CreateAccount(ctx context.Context, body cluster.CreateAccountRequest) (account.Account, error) {
	return adminPost[account.Account](ctx, c, "/accounts", body)
}

// PatchAccount applies changes to an account and returns the updated account.
func (c Admin) PatchAccount(
	ctx context.Context, id string, body account.FieldChanges,
) (account.Account, error) {
	return adminCall[account.Account](ctx, c, "PATCH", joinPath("/accounts", id), body)
}

// CancelAccountMessages cancels the pending messages of an account.
func (c Admin) CancelAccountMessages(ctx context.Context, id string) (erasure.CancelAccountMessagesResponse, error) {
	return adminPost[erasure.CancelAccountMessagesResponse](ctx, c, joinPath("/accounts", id, "cancel"), nil)
}

// DeleteAccount deletes an account. pendingPolicy is the query parameter "waiting", which selects
// what happens to the account's pending messages.
func (c Admin) DeleteAccount(ctx context.Context, id, pendingPolicy string) error {
	_, err := adminCall[any](ctx, c, "DELETE", joinPath("/accounts", id)+queryString("waiting", pendingPolicy), nil)
	return err
}

// Keys lists the API keys of the account whose ID is given in owner. If owner is empty, Keys lists
// the platform keys.
func (c Admin) Keys(ctx context.Context, owner string) ([]account.Key, error) {
	return adminGetList[account.Key](ctx, c, keysPath(owner))
}

// CreateKey creates an API key for an account, or a platform key if account is empty.
func (c Admin) CreateKey(
	ctx context.Context, account string, body cluster.CreateKeyRequest,
) (cluster.CreateKeyResponse, error) {
	return adminPost[cluster.CreateKeyResponse](ctx, c, keysPath(account), body)
}

// keysPath returns the path of an account's API keys, or of the platform keys if account is empty.
func keysPath(account string) string {
	if account == "" {
		return "/keys"
	}
	return joinPath("/accounts", account, "keys")
}

// RevokeKey revokes the API key with the given ID.
func (c Admin) RevokeKey(ctx context.Context, id string) (account.Key, error) {
	return adminCall[account.Key](ctx, c, "DELETE", joinPath("/keys", id), nil)
}

// Limits returns an account's plan limits and how much of them is in use.
func (c Admin) Limits(ctx context.Context, account string) (limits.PlanUsageView, error) {
	return adminGet[limits.PlanUsageView](ctx, c, joinPath("/limits", account))
}

// Usage returns an account's message counts for a month, such as "2026-11". An empty month means
// the current month.
func (c Admin) Usage(ctx context.Context, account, month string) (httpapi.UsageView, error) {
	return adminGet[httpapi.UsageView](ctx, c, joinPath("/usage", account)+queryString("month", month))
}

// WebhookSecret returns the secret that signs an account's webhooks.
func (c Admin) WebhookSecret(ctx context.Context, account string) (message.WebhookSecret, error) {
	return adminGet[message.WebhookSecret](ctx, c, joinPath("/accounts", account, "secret"))
}

// RotateWebhookSecret replaces an account's webhook secret and returns the new secret.
func (c Admin) RotateWebhookSecret(
	ctx context.Context, account string,
) (message.WebhookSecret, error) {
	return adminPost[message.WebhookSecret](ctx, c, joinPath("/accounts", account, "secret"), nil)
}

// Endpoints lists the webhook endpoints of an account.
func (c Admin) Endpoints(ctx context.Context, account string) ([]httpapi.EndpointView, error) {
	return adminGetList[httpapi.EndpointView](ctx, c, "/endpoints"+queryString("account", account))
}

// EnableEndpoint enables an endpoint that was disabled.
func (c Admin) EnableEndpoint(ctx context.Context, id string) error {
	_, err := adminPost[httpapi.EndpointView](ctx, c, joinPath("/endpoints", id, "enable"), nil)
	return err
}

// MessageQuery selects messages for Admin.ListMessages. Fields with a zero value do not filter.
type MessageQuery struct {
	Account, Status, Channel, To, ClientRef string
	AcceptedAfter                           time.Time // inclusive
	AcceptedBefore                          time.Time // exclusive
	Limit                                   int       // 1–100; 0 means 20
	Cursor                                  string    // the NextCursor field of the previous page
}

// ListMessages returns one page of the messages that match q, each as raw JSON.
func (c Admin) ListMessages(ctx context.Context, q MessageQuery) (httpapi.Page[jsontext.Value], error) {
	limit := ""
	if q.Limit != 0 {
		limit = strconv.Itoa(q.Limit)
	}
	return adminGet[httpapi.Page[jsontext.Value]](ctx, c,
		"/messages"+queryString("account", q.Account, "status", q.Status, "channel", q.Channel, "to", q.To,
			"client_ref", q.ClientRef, "accepted_after", formatTime(q.AcceptedAfter), "accepted_before",
			formatTime(q.AcceptedBefore), "limit", limit, "cursor", q.Cursor))
}

// Message returns the message with the given ID as raw JSON.
func (c Admin) Message(ctx context.Context, id string) (jsontext.Value, error) {
	return adminGet[jsontext.Value](ctx, c, joinPath("/messages", id))
}

// CancelMessage cancels a message and returns it as raw JSON.
func (c Admin) CancelMessage(ctx context.Context, id string) (jsontext.Value, error) {
	return adminPost[jsontext.Value](ctx, c, joinPath("/messages", id, "cancel"), nil)
}

// ResendMessages sends the selected messages again.
func (c Admin) ResendMessages(ctx context.Context, request tracking.ResendRequest) (tracking.ResendResponse, error) {
	return adminPost[tracking.ResendResponse](ctx, c, "/messages/resend", request)
}

// ReleasePausedMessages resumes the delivery of messages that were paused after a restore.
func (c Admin) ReleasePausedMessages(ctx context.Context) error {
	_, err := adminPost[any](ctx, c, "/messages/release?confirm=true", nil)
	return err
}

// Breakers lists the circuit breakers.
func (c Admin) Breakers(ctx context.Context) ([]breaker.Status, error) {
	return adminGetList[breaker.Status](ctx, c, "/breakers")
}

// ForceBreaker overrides a circuit breaker on all nodes. action is "open", "close" or "auto". The
// action "auto" removes the override.
func (c Admin) ForceBreaker(ctx context.Context, name, action string) (breaker.Status, error) {
	return adminPost[breaker.Status](ctx, c, joinPath("/breakers", name, action), nil)
}

// Cluster returns the state of the Raft cluster and its members.
func (c Admin) Cluster(ctx context.Context) (roster.Status, error) {
	return adminGet[roster.Status](ctx, c, "/cluster")
}

// AddMember adds a node to the cluster and returns the resulting membership.
func (c Admin) AddMember(ctx context.Context, body cluster.MemberRequest) (roster.Status, error) {
	return adminPost[roster.Status](ctx, c, "/cluster/members", body)
}

// RemoveMember removes a node from the cluster and returns the resulting membership.
func (c Admin) RemoveMember(ctx context.Context, node string) (roster.Status, error) {
	return adminCall[roster.Status](ctx, c, "DELETE", joinPath("/cluster/members", node)+"?confirm=true", nil)
}

// TransferLeadership makes the given node the Raft leader and returns the resulting membership.
func (c Admin) TransferLeadership(ctx context.Context, to uint16) (roster.Status, error) {
	return adminPost[roster.Status](ctx, c, "/cluster/transfer", cluster.MemberRequest{Node: to})
}

// ReloadConfig reloads the configuration file. A configuration that is rejected or fails to apply
// is reported in the result, not as an error.
func (c Admin) ReloadConfig(ctx context.Context) (reload.Result, error) {
	return adminPost[reload.Result](ctx, c, "/config/reload", nil)
}

// RollbackConfig restores an earlier version of the configuration. A version that is rejected or
// fails to apply is reported in the result, not as an error.
func (c Admin) RollbackConfig(ctx context.Context, version uint64) (reload.Result, error) {
	return adminPost[reload.Result](ctx, c, "/config/rollback", reload.RollbackRequest{Version: version})
}

// ConfigHistory lists the recorded versions of the configuration.
func (c Admin) ConfigHistory(ctx context.Context) ([]reload.Version, error) {
	return adminGetList[reload.Version](ctx, c, "/config/history")
}

// DiffConfig returns the differences between two versions of the configuration.
func (c Admin) DiffConfig(ctx context.Context, from, to uint64) (reload.VersionDiff, error) {
	return adminGet[reload.VersionDiff](ctx, c,
		"/config/diff"+queryString("from", strconv.FormatUint(from, 10), "to", strconv.FormatUint(to, 10)))
}

// Verify checks that no message accepted since the given time is missing. A zero time checks all
// messages.
func (c Admin) Verify(ctx context.Context, since time.Time) (recovery.VerificationResult, error) {
	return adminGet[recovery.VerificationResult](ctx, c, "/verify"+queryString("since", formatTime(since)))
}

// Backup writes a backup to w and returns its size in bytes.
func (c Admin) Backup(ctx context.Context, w io.Writer) (int64, error) {
	return c.Stream(ctx, "GET /backup", nil, w)
}

// Drain starts a graceful shutdown of the node and does not wait for it.
func (c Admin) Drain(ctx context.Context) error {
	_, err := adminPost[any](ctx, c, "/drain", nil)
	return err
}

// DrainAndWait starts a graceful shutdown and waits for the node's report. The node sends the
// report once it has handed off as much of its data as possible.
func (c Admin) DrainAndWait(ctx context.Context) (appliance.DrainReport, error) {
	return adminPost[appliance.DrainReport](ctx, c, "/drain?wait=true", nil)
}

// TakeDatabaseOwnership makes the node's cluster the owner of the database.
func (c Admin) TakeDatabaseOwnership(ctx context.Context) error {
	_, err := adminPost[any](ctx, c, "/database/adopt?confirm=true", nil)
	return err
}

// joinPath appends each name to path as an escaped path segment.
func joinPath(path string, names ...string) string {
	for _, name := range names {
		path += "/" + url.PathEscape(name)
	}
	return path
}

// queryString builds a query string from name-value pairs, omitting pairs whose value is empty.
func queryString(pairs ...string) string {
	values := url.Values{}
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			values.Set(pairs[i], pairs[i+1])
		}
	}
	if len(values) == 0 {
		return ""
	}
	return "?" + values.Encode()
}

func formatTime(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	return t.UTC().Format(time.RFC3339Nano)
}

// Providers lists the configured providers and their status.
func (c Admin) Providers(ctx context.Context) ([]delivery.ProviderStatus, error) {
	return adminGetList[delivery.ProviderStatus](ctx, c, "/providers")
}

// TestProvider sends a test message through the named provider to the recipient to.
func (c Admin) TestProvider(ctx context.Context, name, to string) (delivery.ProviderTestResponse, error) {
	return adminPost[delivery.ProviderTestResponse](ctx, c, joinPath("/providers", name, "test"),
		delivery.ProviderTestRequest{To: to})
}
