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

func ask[T any](ctx context.Context, c Admin, method, path string, body any) (T, error) {
	return admin.Call[T](ctx, c.Client, method+" "+path, body)
}

func fetch[T any](ctx context.Context, c Admin, path string) (T, error) {
	return ask[T](ctx, c, "GET", path, nil)
}

func push[T any](ctx context.Context, c Admin, path string, body any) (T, error) {
	return ask[T](ctx, c, "POST", path, body)
}

func all[T any](ctx context.Context, c Admin, path string) ([]T, error) {
	answer, err := fetch[admin.List[T]](ctx, c, path)
	return answer.Data, err
}

func (c Admin) Status(ctx context.Context) (monitor.Status, error) {
	return admin.QuickCall[monitor.Status](ctx, c.Client, "GET /status")
}

func (c Admin) Accounts(ctx context.Context) ([]account.Account, error) {
	return all[account.Account](ctx, c, "/accounts")
}

func (c Admin) Account(ctx context.Context, id string) (account.Account, error) {
	return fetch[account.Account](ctx, c, at("/accounts", id))
}

func (c Admin) CreateAccount(ctx context.Context, body cluster.CreateAccountRequest) (account.Account, error) {
	return push[account.Account](ctx, c, "/accounts", body)
}

func (c Admin) PatchAccount(
	ctx context.Context, id string, body account.Changes,
) (account.Account, error) {
	return ask[account.Account](ctx, c, "PATCH", at("/accounts", id), body)
}

func (c Admin) CancelAccount(ctx context.Context, id string) (tracking.CancelAccountResponse, error) {
	return push[tracking.CancelAccountResponse](ctx, c, at("/accounts", id, "cancel"), nil)
}

func (c Admin) DeleteAccount(ctx context.Context, id, waiting string) error {
	_, err := ask[any](ctx, c, "DELETE", at("/accounts", id)+query("waiting", waiting), nil)
	return err
}

func (c Admin) Keys(ctx context.Context, owner string) ([]account.Key, error) {
	return all[account.Key](ctx, c, keysOf(owner))
}

func (c Admin) CreateKey(
	ctx context.Context, account string, body cluster.CreateKeyRequest,
) (cluster.CreateKeyResponse, error) {
	return push[cluster.CreateKeyResponse](ctx, c, keysOf(account), body)
}

// keysOf is the path of an account's keys; empty means of the platform keys.
func keysOf(account string) string {
	if account == "" {
		return "/keys"
	}
	return at("/accounts", account, "keys")
}

func (c Admin) RevokeKey(ctx context.Context, id string) (account.Key, error) {
	return ask[account.Key](ctx, c, "DELETE", at("/keys", id), nil)
}

func (c Admin) Limits(ctx context.Context, account string) (limits.UsageView, error) {
	return fetch[limits.UsageView](ctx, c, at("/limits", account))
}

// Usage counts an account's messages of a month, such as 2026-11; empty means this one.
func (c Admin) Usage(ctx context.Context, account, month string) (httpapi.UsageView, error) {
	return fetch[httpapi.UsageView](ctx, c, at("/usage", account)+query("month", month))
}

func (c Admin) WebhookSecret(ctx context.Context, account string) (message.WebhookSecret, error) {
	return fetch[message.WebhookSecret](ctx, c, at("/accounts", account, "secret"))
}

func (c Admin) RotateWebhookSecret(
	ctx context.Context, account string,
) (message.WebhookSecret, error) {
	return push[message.WebhookSecret](ctx, c, at("/accounts", account, "secret"), nil)
}

func (c Admin) Endpoints(ctx context.Context, account string) ([]httpapi.EndpointView, error) {
	return all[httpapi.EndpointView](ctx, c, "/endpoints"+query("account", account))
}

func (c Admin) EnableEndpoint(ctx context.Context, id string) error {
	_, err := push[httpapi.EndpointView](ctx, c, at("/endpoints", id, "enable"), nil)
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
	return fetch[httpapi.Page[jsontext.Value]](ctx, c, "/messages"+query("account", q.Account, "status", q.Status, "channel", q.Channel, "to", q.To,
		"client_ref", q.ClientRef, "accepted_after", timeText(q.AcceptedAfter), "accepted_before", timeText(q.AcceptedBefore), "limit", limit, "cursor", q.Cursor))
}
func (c Admin) Message(ctx context.Context, id string) (jsontext.Value, error) {
	return fetch[jsontext.Value](ctx, c, at("/messages", id))
}

func (c Admin) CancelMessage(ctx context.Context, id string) (jsontext.Value, error) {
	return push[jsontext.Value](ctx, c, at("/messages", id, "cancel"), nil)
}

func (c Admin) Requeue(ctx context.Context, order tracking.ResendRequest) (tracking.ResendResponse, error) {
	return push[tracking.ResendResponse](ctx, c, "/messages/resend", order)
}

func (c Admin) ReleaseMessages(ctx context.Context) error {
	_, err := push[any](ctx, c, "/messages/release", nil)
	return err
}

func (c Admin) Breakers(ctx context.Context) ([]breaker.Status, error) {
	return all[breaker.Status](ctx, c, "/breakers")
}

// ForceBreaker puts a breaker where action says, on all nodes: open, close, or
// auto, which lets it go by its own rules again.
func (c Admin) ForceBreaker(ctx context.Context, name, action string) (breaker.Status, error) {
	return push[breaker.Status](ctx, c, at("/breakers", name, action), nil)
}

// The methods that change the group return the members there then are.

func (c Admin) Cluster(ctx context.Context) (roster.Status, error) {
	return fetch[roster.Status](ctx, c, "/cluster")
}

func (c Admin) AddMember(ctx context.Context, body cluster.MemberRequest) (roster.Status, error) {
	return push[roster.Status](ctx, c, "/cluster/members", body)
}

func (c Admin) RemoveMember(ctx context.Context, node string) (roster.Status, error) {
	return ask[roster.Status](ctx, c, "DELETE", at("/cluster/members", node), nil)
}

func (c Admin) Transfer(ctx context.Context, to uint16) (roster.Status, error) {
	return push[roster.Status](ctx, c, "/cluster/transfer", cluster.MemberRequest{Node: to})
}

// That a configuration was rejected or failed is told in the result, and is no error.

func (c Admin) ReloadConfig(ctx context.Context) (reload.Result, error) {
	return push[reload.Result](ctx, c, "/config/reload", nil)
}

func (c Admin) RollbackConfig(ctx context.Context, version uint64) (reload.Result, error) {
	return push[reload.Result](ctx, c, "/config/rollback", reload.RollbackRequest{Version: version})
}
func (c Admin) ConfigHistory(ctx context.Context) ([]reload.Version, error) {
	return all[reload.Version](ctx, c, "/config/history")
}

func (c Admin) DiffConfig(ctx context.Context, from, to uint64) (reload.Diff, error) {
	return fetch[reload.Diff](ctx, c, "/config/diff"+query("from", strconv.FormatUint(from, 10), "to", strconv.FormatUint(to, 10)))
}

func (c Admin) Audit(ctx context.Context, since time.Time) (recovery.Verification, error) {
	return fetch[recovery.Verification](ctx, c, "/verify"+query("since", timeText(since)))
}

// Backup writes a backup to w, and returns its size.
func (c Admin) Backup(ctx context.Context, w io.Writer) (int64, error) {
	return c.Stream(ctx, "GET /backup", nil, w)
}

func (c Admin) Drain(ctx context.Context) error {
	_, err := push[any](ctx, c, "/drain", nil)
	return err
}

// DrainAll returns when the stop has handed over what it can.
func (c Admin) DrainAll(ctx context.Context) (appliance.Left, error) {
	return push[appliance.Left](ctx, c, "/drain?wait=true", nil)
}

func (c Admin) TakeDatabase(ctx context.Context) error {
	_, err := push[any](ctx, c, "/database/adopt", nil)
	return err
}

// at is the path of what has these names.
func at(path string, names ...string) string {
	for _, name := range names {
		path += "/" + url.PathEscape(name)
	}
	return path
}

// query is a query string of names and values, without those that are empty.
func query(pairs ...string) string {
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

func timeText(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	return t.UTC().Format(time.RFC3339Nano)
}

func (c Admin) Senders(ctx context.Context) ([]delivery.ProviderStatus, error) {
	return all[delivery.ProviderStatus](ctx, c, "/providers")
}

func (c Admin) TestSender(ctx context.Context, name, to string) (delivery.TestProviderResponse, error) {
	return push[delivery.TestProviderResponse](ctx, c, at("/providers", name, "test"), delivery.TestProviderRequest{To: to})
}
