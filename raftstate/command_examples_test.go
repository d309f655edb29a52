package raftstate

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/fence"
	"forebay/raftstate/limiter"
	"forebay/raftstate/secret"
	"forebay/raftstate/stop"
	"forebay/wal/message"
)

// commandExample shows the tests in isolation_test.go how to use one kind of command.
// The zero value of each flag selects the strictest checks.
type commandExample struct {
	// build returns the nth command, which must succeed unless a limit is reached. The command
	// should store as much new data as it can. build may first apply other commands through d.
	build func(d *commandDriver, n int) any
	// operatorOnly means that no API key or portal link can cause the command. Such a command may
	// exceed the limits on the state's size, and may visit all accounts.
	operatorOnly bool
	// uncharged means that the command's data belongs to no account. If accounts can cause the
	// command, the data must have a fixed maximum size.
	uncharged bool
	// mayBeRejectedWhenFull means that the command may fail because of the state's size.
	mayBeRejectedWhenFull bool
}

// commandExamples has an entry for each command kind, or for each variant of a kind that has
// variants; see commandVariants.
var commandExamples = map[string]commandExample{
	"update_account": {mayBeRejectedWhenFull: true, build: func(_ *commandDriver, n int) any {
		cmd := newAccountCommand(fmt.Sprintf("%064d", n))
		cmd.Overrides.Set = account.Overrides{Burst: new(5), MessagesPerDay: new(5)}
		return cmd
	}},
	"delete_account": {operatorOnly: true, build: func(d *commandDriver, n int) any {
		id := fmt.Sprintf("%064d", n)
		d.apply("update_account", newAccountCommand(id))
		return account.DeleteAccount{ID: message.AccountID(id), At: exampleTime}
	}},
	"create_key": {operatorOnly: true, build: func(d *commandDriver, n int) any {
		d.apply("revoke_key", account.RevokeKey{ID: exampleKey(n - 1).ID, At: exampleTime})
		return exampleKey(n)
	}},
	"revoke_key": {operatorOnly: true, build: func(d *commandDriver, n int) any {
		d.apply("create_key", exampleKey(n))
		return account.RevokeKey{ID: exampleKey(n).ID, At: exampleTime}
	}},
	"replace_secret": {mayBeRejectedWhenFull: true, build: func(d *commandDriver, n int) any {
		key := exampleKey(n / (account.MaxSecretsPerKey - 1))
		d.apply("create_key", key)
		return account.RotateKeySecret{ID: key.ID, NewHash: account.HashSecret(fmt.Sprint(n)), At: exampleTime}
	}},
	"record_key_usage": {build: func(d *commandDriver, _ int) any {
		d.apply("create_key", exampleKey(0))
		return account.MarkKeysUsed{IDs: []string{exampleKey(0).ID}, At: exampleTime}
	}},
	"rotate_webhook_secret": {build: func(*commandDriver, int) any {
		return account.RotateWebhookSecret{Account: tenant, Secret: secret.GenerateSigningSecret(), At: exampleTime}
	}},
	"put_provider_settings": {mayBeRejectedWhenFull: true, build: func(_ *commandDriver, n int) any {
		id := fmt.Sprint(n + 1)
		return account.PutProviderSettings{Account: tenant, Provider: "provider" + id,
			Settings: account.ProviderSettings{Revision: id, PhoneNumberID: id, UpdatedAt: exampleTime,
				Token: secret.Text(strings.Repeat("t", 500))}}
	}},
	"set_provider_health": {mayBeRejectedWhenFull: true, build: func(d *commandDriver, n int) any {
		id := fmt.Sprint(n + 1)
		d.apply("put_provider_settings", account.PutProviderSettings{Account: tenant, Provider: "provider" + id,
			Settings: account.ProviderSettings{Revision: id, UpdatedAt: exampleTime}})
		return account.SetProviderHealth{Account: tenant, Provider: "provider" + id, Revision: id,
			Health: account.ProviderHealth{ChangedAt: exampleTime, ErrorCode: "code",
				ErrorMessage: strings.Repeat("m", account.MaxProviderErrorLength)}}
	}},
	"put_plan": {operatorOnly: true, uncharged: true, build: func(_ *commandDriver, n int) any {
		return account.PutPlan{Plan: examplePlan(fmt.Sprint("plan", n))}
	}},
	"delete_plan": {operatorOnly: true, build: func(d *commandDriver, _ int) any {
		d.apply("put_plan", account.PutPlan{Plan: examplePlan("unused")})
		return account.DeletePlan{Name: "unused"}
	}},
	"add_operator": {operatorOnly: true, uncharged: true, build: func(_ *commandDriver, n int) any {
		return account.Operator{Name: fmt.Sprint("operator", n)}
	}},
	"remove_operator": {operatorOnly: true, build: func(d *commandDriver, _ int) any {
		d.apply("add_operator", account.Operator{Name: "olga"})
		return account.RemoveOperator{Name: "olga"}
	}},

	"create_platform_key": {operatorOnly: true, uncharged: true, build: func(d *commandDriver, n int) any {
		return d.nextPlatform(n)
	}},
	"update_platform": {operatorOnly: true, uncharged: true, build: func(d *commandDriver, _ int) any {
		d.apply("create_platform_key", d.nextPlatform(0))
		return account.UpdatePlatform{Name: "p0-*", Secret: secret.GenerateSigningSecret()}
	}},
	"delete_platform": {operatorOnly: true, build: func(d *commandDriver, n int) any {
		d.apply("create_platform_key", d.nextPlatform(n))
		return account.DeletePlatform{Name: fmt.Sprintf("p%d-*", n)}
	}},

	"change_endpoint/Create": {mayBeRejectedWhenFull: true, build: func(_ *commandDriver, n int) any {
		return withNewIdempotencyKey(endpoint.Change{Create: exampleEndpoint(n)}, n)
	}},
	"change_endpoint/Update": {mayBeRejectedWhenFull: true, build: func(d *commandDriver, n int) any {
		update := endpoint.Update{ID: d.createEndpoint(n), Account: tenant, Description: new(strings.Repeat("😀", 200))}
		return withNewIdempotencyKey(endpoint.Change{Update: &update}, n)
	}},
	"change_endpoint/Delete": {build: func(d *commandDriver, n int) any {
		deletion := endpoint.Delete{ID: d.createEndpoint(n), Account: tenant, At: exampleTime}
		return withNewIdempotencyKey(endpoint.Change{Delete: &deletion}, n)
	}},
	"change_endpoint/SetDisabled": {build: func(d *commandDriver, n int) any {
		change := endpoint.SetDisabled{ID: d.createEndpoint(n), Account: tenant, Disabled: true, At: exampleTime}
		return withNewIdempotencyKey(endpoint.Change{SetDisabled: &change}, n)
	}},
	"change_endpoint/RotateSecret": {build: func(d *commandDriver, n int) any {
		rotation := endpoint.RotateSecret{
			ID: d.createEndpoint(n), Account: tenant, Secret: secret.GenerateSigningSecret(),
		}
		return withNewIdempotencyKey(endpoint.Change{RotateSecret: &rotation}, n)
	}},
	"observe_endpoint": {build: func(d *commandDriver, n int) any {
		health := endpoint.Health{FailingSince: exampleTime, LastResponse: "connection_refused"}
		return endpoint.ReportHealth{ID: d.createEndpoint(n), EndpointVersion: 1, Health: health}
	}},
	"delete_expired": {build: func(d *commandDriver, n int) any {
		d.apply("change_endpoint", endpoint.Change{Delete: &endpoint.Delete{ID: d.createEndpoint(n), At: exampleTime}})
		return deleteExpired{
			Histories: []message.AccountID{tenant}, UsageRecords: []string{tenant}, At: exampleTime.AddDate(1, 0, 0),
		}
	}},

	"import_objects": {operatorOnly: true, mayBeRejectedWhenFull: true, build: func(_ *commandDriver, n int) any {
		name, key, e := fmt.Sprint("imported", n), exampleKey(n), exampleEndpoint(n)
		id := name + "~2"
		key.Account, e.Account = id, id
		return importCommand{At: exampleTime, Objects: []ImportObject{
			{Plan: new(examplePlan("imported"))},
			{Platform: &account.Platform{AccountPrefix: "imported", Secret: e.Secret}},
			{DeletedAccount: &secret.Signing{Account: name, Secret: e.Secret.Secret}},
			{Account: &account.StoredAccount{Account: account.Account{ID: id, Plan: "imported"}}},
			{QuotaUsage: &limiter.QuotaUsage{Account: id, Period: "2026-12", Tokens: 5}},
			{Endpoint: e, IsOutdated: n == 0},
			{Key: &key},
		}}
	}},
	"reencrypt_secrets": {operatorOnly: true, build: func(d *commandDriver, n int) any {
		cmd := replaceSecretsCommand{Accounts: []message.AccountID{tenant}, Endpoints: []string{d.createEndpoint(n)}}
		stored := d.Endpoints.ByID.Get(cmd.Endpoints[0]).Secret.Secret
		cmd.ReplacementByHash = map[string]secret.Text{stored.Hash(): "fb_enc_01234567_" + stored + stored}
		return cmd
	}},

	"settings": {operatorOnly: true, build: func(d *commandDriver, _ int) any {
		return replaceSettingsCommand{Settings: d.Settings}
	}},
	"lease": {build: func(d *commandDriver, _ int) any {
		return d.nextLeaseRequest(tenant, tenant+"/2026-12", tenant+"/2026-12-01", tenant+"/2026-12-01 bytes")
	}},
	"breaker_force": {operatorOnly: true, uncharged: true, build: func(*commandDriver, int) any {
		return breaker.Override{Service: "email", Mode: breaker.ForcedOpen}
	}},
	// The number of open breakers has a fixed maximum, which the tests of package breaker check.
	"breaker_report": {uncharged: true, build: func(_ *commandDriver, n int) any {
		update := breaker.StateUpdate{Service: fmt.Sprintf("webhook:host%d:443", n), Open: true}
		return breaker.StateReport{Node: 1, Updates: []breaker.StateUpdate{update}}
	}},

	"claim_database": {operatorOnly: true, build: func(d *commandDriver, _ int) any {
		return fence.OwnershipClaim{
			ConnectedDatabase: fence.ConnectedDatabase{ID: "db", Epoch: d.DatabaseFencing.Epoch},
		}
	}},
	// The journal has its own bounds, which the tests of package stop check.
	"add_stop": {uncharged: true, build: func(_ *commandDriver, n int) any {
		return stop.Add{Stops: []stop.Stop{exampleStop(n)}, Now: exampleTime}
	}},
	// There is one record for each provider that the operator has configured.
	"set_reply_url": {operatorOnly: true, uncharged: true, build: func(_ *commandDriver, n int) any {
		return setReplyURL{Provider: "sms", URL: ReplyURL{Revision: fmt.Sprint(n)}}
	}},
	"finalize_upgrade": {operatorOnly: true, build: func(*commandDriver, int) any {
		return finalizeUpgrade{Version: 1}
	}},
	"release_messages": {operatorOnly: true, build: func(*commandDriver, int) any { return struct{}{} }},
	// Only a restore causes conflicts, at most one for each object in the access journal.
	"report_conflicts": {operatorOnly: true, uncharged: true, build: func(d *commandDriver, n int) any {
		return []fence.AccessChange{d.undoneEndpointChange(n)}
	}},
	"resolve_conflicts": {operatorOnly: true, build: func(d *commandDriver, n int) any {
		change := d.undoneEndpointChange(n)
		change.Removed = true
		d.apply("report_conflicts", []fence.AccessChange{change})
		return resolveConflicts{IDs: []string{change.ID()}, At: exampleTime}
	}},
}

// commandVariants returns the names under which commandExamples must list a command kind. A command
// has variants if it points to other commands, as endpoint.Change does.
func commandVariants(kind string) (names []string) {
	cmd, _ := commandKinds[kind].decode([]byte("{}"))
	if reflect.TypeOf(cmd).Kind() != reflect.Struct {
		return []string{kind}
	}
	for field := range reflect.TypeOf(cmd).Fields() {
		pointsToStruct := field.Type.Kind() == reflect.Pointer && field.Type.Elem().Kind() == reflect.Struct
		if pointsToStruct && field.Type != reflect.TypeFor[*endpoint.IdempotencyKey]() {
			names = append(names, kind+"/"+field.Name)
		}
	}
	if len(names) == 0 {
		return []string{kind}
	}
	return names
}

// forEachCommand calls f for every variant of every command kind. It reports an error for each
// variant that has no example.
func forEachCommand(tb testing.TB, f func(name, kind string, example commandExample)) {
	for _, kind := range slices.Sorted(maps.Keys(commandKinds)) {
		for _, name := range commandVariants(kind) {
			example, found := commandExamples[name]
			if !found {
				tb.Errorf("add an entry for %q to commandExamples", name)
				continue
			}
			f(name, kind, example)
		}
	}
}

const tenant = "tenant" // the account that the examples act for

var exampleTime = time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC)

func examplePlan(name string) account.Plan {
	return account.Plan{Name: name, RequestsPerMinute: 1000, Burst: 100, MaxConcurrent: 10, MaxEndpoints: 100_000}
}

func newAccountCommand(id string) account.UpdateAccount {
	return account.UpdateAccount{ID: message.AccountID(id), FieldChanges: account.FieldChanges{Plan: new("basic")},
		WebhookSecret: secret.GenerateSigningSecret(), At: exampleTime}
}

func exampleKey(n int) account.Key {
	return account.Key{ID: fmt.Sprintf("key%09d", n), Account: tenant, Secrets: []account.HashedSecret{{}},
		CreatedAt: exampleTime}
}

func exampleStop(n int) stop.Stop {
	return stop.Stop{Nonce: uint64(n), At: exampleTime, Account: tenant, Cutoff: &stop.Cutoff{ClientRef: fmt.Sprint(n)}}
}

func exampleEndpoint(n int) *endpoint.Endpoint {
	return &endpoint.Endpoint{ID: fmt.Sprintf("ep_%016d", n), Account: tenant,
		URL:        secret.URL(fmt.Sprint("https://example.org/", n)),
		EventTypes: []string{endpoint.Wildcard}, Secret: secret.Signing{Secret: secret.GenerateSigningSecret()},
		CreatedAt: exampleTime}
}

func withNewIdempotencyKey(c endpoint.Change, n int) endpoint.Change {
	c.By = (&account.Principal{KeyID: "author000000"}).Actor()
	return c.WithIdempotencyKey(tenant, fmt.Sprint(n), exampleTime)
}

// commandDriver applies encoded commands to an FSM, as Raft does. The FSM starts with the plan
// "basic", the account tenant, a lease session for node 1, and no limits on its size.
type commandDriver struct {
	*fsm
	tb       testing.TB
	leaseSeq uint64
}

func newCommandDriver(tb testing.TB) *commandDriver {
	d := &commandDriver{fsm: newFSMWithBreakers(tb), tb: tb}
	d.limiterClient.Store(limiter.NewClient(limiter.Config{Node: 1}, 1))
	d.setLimits(0, 0)
	d.mustApply("update_account", newAccountCommand(tenant))
	d.mustApply("lease", limiter.Request{Node: 1, Session: 1})
	return d
}

func (d *commandDriver) setLimits(accountLimit, clusterLimit message.Size) {
	settings, plan := settingsWithPlans(), examplePlan("basic")
	plan.StateBytes, settings.RateLimiting.StateBytes = accountLimit, clusterLimit
	settings.RateLimiting.Plans["basic"] = plan
	d.mustApply("settings", replaceSettingsCommand{Settings: settings})
}

// prepare encodes a command, and returns a function that applies the command and returns its
// rejection, if any. Cluster time advances by a second with each command.
func (d *commandDriver) prepare(kind string, cmd any) (apply func() error) {
	c := command{kind: kind, body: mustMarshal(d.tb, cmd), clusterTimeMillis: d.ClusterTimeMillis + 1000}
	entry := commandEntry(d.AppliedIndex+1, c)
	results, _ := d.subscribeToResult(c.id)
	return func() error {
		d.Apply(entry)
		if len(results) == 0 {
			d.tb.Fatalf("the command %s was skipped: %s", kind, c.body)
		}
		err, _ := (<-results).(error)
		return err
	}
}

func (d *commandDriver) apply(kind string, cmd any) error { return d.prepare(kind, cmd)() }

func (d *commandDriver) mustApply(kind string, cmd any) {
	d.tb.Helper()
	if err := d.apply(kind, cmd); err != nil {
		d.tb.Fatalf("%s: %v", kind, err)
	}
}

// nextPlatform returns the command that creates the nth platform. It revokes the previous
// platform's key, because the number of active keys is limited.
func (d *commandDriver) nextPlatform(n int) account.CreatePlatformKey {
	d.apply("revoke_key", account.RevokeKey{ID: fmt.Sprint("platform", n-1), At: exampleTime})
	key := account.Key{ID: fmt.Sprint("platform", n), AccountPrefix: fmt.Sprintf("p%d-", n)}
	return account.CreatePlatformKey{Key: key, Secret: secret.GenerateSigningSecret()}
}

// createEndpoint creates the nth example endpoint if the limits allow, and returns its ID.
func (d *commandDriver) createEndpoint(n int) string {
	e := exampleEndpoint(n)
	d.apply("change_endpoint", endpoint.Change{Create: e})
	return e.ID
}

// undoneEndpointChange creates the nth example endpoint, and returns a journal entry for a later
// version of that endpoint.
func (d *commandDriver) undoneEndpointChange(n int) fence.AccessChange {
	return fence.AccessChange{Kind: fence.KindEndpoint, Object: d.createEndpoint(n), Account: tenant, Version: 2,
		At: exampleTime}
}

func (d *commandDriver) nextLeaseRequest(accounts ...string) limiter.Request {
	d.leaseSeq++
	req := limiter.Request{Node: 1, Session: 1, Seq: d.leaseSeq}
	for _, name := range accounts {
		req.Reports = append(req.Reports,
			limiter.AccountLeaseReport{Account: name, SpentTokens: 1, NeededTokens: 1, WantedSlots: 1})
	}
	return req
}

// neighborData maps each kind of data to a function that gives other accounts n items of that kind.
// The functions bypass the limits, because a plan can raise or remove those.
var neighborData = map[string]func(d *commandDriver, n int){
	"accounts": func(d *commandDriver, n int) {
		for i := range n {
			d.Accounts.UpdateAccount(newAccountCommand(fmt.Sprint("neighbor", i)))
		}
	},
	"endpoints": func(d *commandDriver, n int) {
		for i := range n {
			e := endpoint.Endpoint{
				ID: fmt.Sprint("ep_n", i), Account: fmt.Sprint("neighbor", i/10), URL: secret.URL(fmt.Sprint(i)),
			}
			d.Endpoints.Create(e, n)
			d.Endpoints.SetDisabled(endpoint.SetDisabled{ID: e.ID, Disabled: i%2 == 0, At: exampleTime})
		}
	},
	"tombstones and idempotency keys": func(d *commandDriver, n int) {
		for i := range n {
			id, owner := fmt.Sprint("ep_d", i), fmt.Sprint("former", i/10)
			d.Endpoints.Create(endpoint.Endpoint{ID: id, Account: owner}, n)
			longAgo := exampleTime.AddDate(-1, 0, 0)
			deletion := endpoint.Change{Delete: &endpoint.Delete{ID: id, At: longAgo}}
			deletion.Key = &endpoint.IdempotencyKey{
				Owner: message.AccountID(owner), Hash: [16]byte{byte(i)}, UsedAt: longAgo,
			}
			d.Endpoints.Apply(deletion, n)
		}
	},
	"leases": func(d *commandDriver, n int) {
		limits := limiter.Limits{Rate: 10, Burst: 10, MaxConcurrent: 10, QuotaLimits: [3]int64{10}}
		for i := range n {
			name := fmt.Sprint("neighbor", i)
			d.Limiter.Apply(0, new(d.nextLeaseRequest(name)), func(string) (limiter.Limits, bool) {
				return limits, true
			})
			d.limiterClient.Load().CurrentQuotaPeriods(name, limits)
		}
	},
}
