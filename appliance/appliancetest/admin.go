package appliancetest

import (
	"context"
	"io"
	"net/url"
	"strconv"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance"
	"forebay/appliance/cluster"
	"forebay/appliance/delivery"
	"forebay/appliance/limits"
	"forebay/appliance/monitor"
	"forebay/appliance/recovery"
	"forebay/appliance/reload"
	"forebay/appliance/tracking"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/roster"
	"forebay/wal/message"
)

// Admin is a client of /admin/v1 with a method for each of its routes.
type Admin struct{ *admin.Client }

// NewAdmin returns one that uses the admin socket at path.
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

func adminList[T any](ctx context.Context, c Admin, path string) ([]T, error) {
	response, err := adminGet[admin.List[T]](ctx, c, path)
	return response.Data, err
}

func (c Admin) Status(ctx context.Context) (monitor.Status, error) {
	return admin.QuickCall[monitor.Status](ctx, c.Client, "GET /status")
}

func (c Admin) Accounts(ctx context.Context) ([]account.Account, error) {
	return adminList[account.Account](ctx, c, "/accounts")
}

func (c Admin) Account(ctx context.Context, id string) (account.Account, error) {
	return adminGet[account.Account](ctx, c, joinPath("/accounts", id))
}

func (c Admin) CreateAccount(ctx context.Context, body cluster.CreateAccountRequest) (account.Account, error) {
	return adminPost[account.Account](ctx, c, "/accounts", body)
}

func (c Admin) PatchAccount(
	ctx context.Context, id string, body account.Changes,
) (account.Account, error) {
	return adminCall[account.Account](ctx, c, "PATCH", joinPath("/accounts", id), body)
}

func (c Admin) CancelAccount(ctx context.Context, id string) (tracking.CancelAccountResponse, error) {
	return adminPost[tracking.CancelAccountResponse](ctx, c, joinPath("/accounts", id, "cancel"), nil)
}

func (c Admin) DeleteAccount(ctx context.Context, id, pendingPolicy string) error {
	_, err := adminCall[any](ctx, c, "DELETE", joinPath("/accounts", id)+queryString("waiting", pendingPolicy), nil)
	return err
}

func (c Admin) Keys(ctx context.Context, owner string) ([]account.Key, error) {
	return adminList[account.Key](ctx, c, keysPath(owner))
}

func (c Admin) CreateKey(
	ctx context.Context, account string, body cluster.CreateKeyRequest,
) (cluster.CreateKeyResponse, error) {
	return adminPost[cluster.CreateKeyResponse](ctx, c, keysPath(account), body)
}

// keysPath is the path of an account's keys; empty means of the platform keys.
func keysPath(account string) string {
	if account == "" {
		return "/keys"
	}
	return joinPath("/accounts", account, "keys")
}

func (c Admin) RevokeKey(ctx context.Context, id string) (account.Key, error) {
	return adminCall[account.Key](ctx, c, "DELETE", joinPath("/keys", id), nil)
}

func (c Admin) Limits(ctx context.Context, account string) (limits.UsageView, error) {
	return adminGet[limits.UsageView](ctx, c, joinPath("/limits", account))
}

// Usage counts an account's messages of a month, such as 2026-11; empty means this one.
func (c Admin) Usage(ctx context.Context, account, month string) (httpapi.UsageView, error) {
	return adminGet[httpapi.UsageView](ctx, c, joinPath("/usage", account)+queryString("month", month))
}

func (c Admin) WebhookSecret(ctx context.Context, account string) (message.WebhookSecret, error) {
	return adminGet[message.WebhookSecret](ctx, c, joinPath("/accounts", account, "secret"))
}

func (c Admin) RotateWebhookSecret(
	ctx context.Context, account string,
) (message.WebhookSecret, error) {
	return adminPost[message.WebhookSecret](ctx, c, joinPath("/accounts", account, "secret"), nil)
}

func (c Admin) Endpoints(ctx context.Context, account string) ([]httpapi.EndpointView, error) {
	return adminList[httpapi.EndpointView](ctx, c, "/endpoints"+queryString("account", account))
}

func (c Admin) EnableEndpoint(ctx context.Context, id string) error {
	_, err := adminPost[httpapi.EndpointView](ctx, c, joinPath("/endpoints", id, "enable"), nil)
	return err
}

// MessageQuery selects messages for Client.Messages; zero fields do not restrict.
type MessageQuery struct {
	Account, Status, Channel, To, ClientRef string
	AcceptedAfter                           time.Time // inclusive
	AcceptedBefore                          time.Time // exclusive
	Limit                                   int       // 1–100; 0 means 20
	Cursor                                  string    // NextCursor of the page before
}

func (c Admin) Messages(ctx context.Context, q MessageQuery) (httpapi.Page[jsontext.Value], error) {
	limit := ""
	if q.Limit != 0 {
		limit = strconv.Itoa(q.Limit)
	}
	return adminGet[httpapi.Page[jsontext.Value]](ctx, c, "/messages"+queryString("account", q.Account, "status", q.Status, "channel", q.Channel, "to", q.To,
		"client_ref", q.ClientRef, "accepted_after", formatTime(q.AcceptedAfter), "accepted_before", formatTime(q.AcceptedBefore), "limit", limit, "cursor", q.Cursor))
}
func (c Admin) Message(ctx context.Context, id string) (jsontext.Value, error) {
	return adminGet[jsontext.Value](ctx, c, joinPath("/messages", id))
}

func (c Admin) CancelMessage(ctx context.Context, id string) (jsontext.Value, error) {
	return adminPost[jsontext.Value](ctx, c, joinPath("/messages", id, "cancel"), nil)
}

func (c Admin) Resend(ctx context.Context, request tracking.ResendRequest) (tracking.ResendResponse, error) {
	return adminPost[tracking.ResendResponse](ctx, c, "/messages/resend", request)
}

func (c Admin) ReleaseMessages(ctx context.Context) error {
	_, err := adminPost[any](ctx, c, "/messages/release", nil)
	return err
}

func (c Admin) Breakers(ctx context.Context) ([]breaker.Status, error) {
	return adminList[breaker.Status](ctx, c, "/breakers")
}

// ForceBreaker puts a breaker where action says, on all nodes: open, close, or
// auto, which lets it go by its own rules again.
func (c Admin) ForceBreaker(ctx context.Context, name, action string) (breaker.Status, error) {
	return adminPost[breaker.Status](ctx, c, joinPath("/breakers", name, action), nil)
}

// The methods that change the group return the members there then are.

func (c Admin) Cluster(ctx context.Context) (roster.Status, error) {
	return adminGet[roster.Status](ctx, c, "/cluster")
}

func (c Admin) AddMember(ctx context.Context, body cluster.MemberRequest) (roster.Status, error) {
	return adminPost[roster.Status](ctx, c, "/cluster/members", body)
}

func (c Admin) RemoveMember(ctx context.Context, node string) (roster.Status, error) {
	return adminCall[roster.Status](ctx, c, "DELETE", joinPath("/cluster/members", node), nil)
}

func (c Admin) TransferLeadership(ctx context.Context, to uint16) (roster.Status, error) {
	return adminPost[roster.Status](ctx, c, "/cluster/transfer", cluster.MemberRequest{Node: to})
}

// That a configuration was rejected or failed is told in the result, and is no error.

func (c Admin) ReloadConfig(ctx context.Context) (reload.Result, error) {
	return adminPost[reload.Result](ctx, c, "/config/reload", nil)
}

func (c Admin) RollbackConfig(ctx context.Context, version uint64) (reload.Result, error) {
	return adminPost[reload.Result](ctx, c, "/config/rollback", reload.RollbackRequest{Version: version})
}
func (c Admin) ConfigHistory(ctx context.Context) ([]reload.Version, error) {
	return adminList[reload.Version](ctx, c, "/config/history")
}

func (c Admin) DiffConfig(ctx context.Context, from, to uint64) (reload.Diff, error) {
	return adminGet[reload.Diff](ctx, c, "/config/diff"+queryString("from", strconv.FormatUint(from, 10), "to", strconv.FormatUint(to, 10)))
}

func (c Admin) Verify(ctx context.Context, since time.Time) (recovery.Verification, error) {
	return adminGet[recovery.Verification](ctx, c, "/verify"+queryString("since", formatTime(since)))
}

// Backup writes a backup to w, and returns its size.
func (c Admin) Backup(ctx context.Context, w io.Writer) (int64, error) {
	return c.Stream(ctx, "GET /backup", nil, w)
}

func (c Admin) Drain(ctx context.Context) error {
	_, err := adminPost[any](ctx, c, "/drain", nil)
	return err
}

// DrainAndWait returns when the stop has handed over what it can.
func (c Admin) DrainAndWait(ctx context.Context) (appliance.DrainReport, error) {
	return adminPost[appliance.DrainReport](ctx, c, "/drain?wait=true", nil)
}

func (c Admin) AdoptDatabase(ctx context.Context) error {
	_, err := adminPost[any](ctx, c, "/database/adopt", nil)
	return err
}

// joinPath is the path of what has these names.
func joinPath(path string, names ...string) string {
	for _, name := range names {
		path += "/" + url.PathEscape(name)
	}
	return path
}

// queryString is a query string of names and values, without those that are empty.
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

func (c Admin) Providers(ctx context.Context) ([]delivery.ProviderStatus, error) {
	return adminList[delivery.ProviderStatus](ctx, c, "/providers")
}

func (c Admin) TestProvider(ctx context.Context, name, to string) (delivery.TestProviderResponse, error) {
	return adminPost[delivery.TestProviderResponse](ctx, c, joinPath("/providers", name, "test"), delivery.TestProviderRequest{To: to})
}
