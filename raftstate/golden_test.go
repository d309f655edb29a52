package raftstate

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/hashicorp/raft"

	"forebay/appliance/test/testenv/golden"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/fence"
	"forebay/raftstate/limiter"
	"forebay/raftstate/stop"
	"forebay/wal/compat"
	"forebay/wal/message"
)

func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		g.Shape("snapshot", state{})
		describeCommands(t, g)
		describeRPCs(g)
		describeValues(g)
	})
	golden.Check(t, compat.V2, func(g *golden.File) {
		g.Shape("snapshot.database", fence.State{})
		g.Shape("command claim_database", fence.OwnershipClaim{})
		g.Shape("command set_reply_url", setReplyURL{})
		g.Shape("command lease", limiter.Request{})
		g.Shape("snapshot.limiter.sessions.last_response", limiter.Response{})
		g.Shape("snapshot.accounts.accounts{string}", account.StoredAccount{})
		g.Shape("command put_provider_settings", account.PutProviderSettings{})
		g.Value("scopes", account.ScopeProviders)
	})
	golden.Check(t, compat.V3, func(g *golden.File) {
		g.Shape("snapshot.accounts.accounts{string}.provider_settings{string}", account.ProviderSettings{})
		g.Shape("command set_provider_health", account.SetProviderHealth{})
	})
	golden.Check(t, compat.V5, func(g *golden.File) {
		g.Shape("snapshot.database", fence.State{})
		g.Shape("command claim_database", fence.OwnershipClaim{})
		g.Shape("snapshot.stops", stop.Snapshot{})
		g.Shape("command add_stop", stop.Add{})
		g.Value("hash of an idempotency key",
			stop.HashKey(&message.Message{Account: tenant, IdempotencyKey: "key", Fingerprint: message.Fingerprint{1}}))
		g.Shape("snapshot.accounts.accounts{string}.provider_settings{string}", account.ProviderSettings{})
	})
}

func TestNewFieldsDeclareTheirFormatVersion(t *testing.T) {
	golden.CheckFieldCounts(t, golden.FieldCounts{compat.V1: 236, compat.V2: 12, compat.V3: 5, compat.V5: 11}, state{})
	commands := map[compat.Version][]any{}
	for _, kind := range commandKinds {
		cmd, _ := kind.decode([]byte("null"))
		version := max(compat.V1, kind.introducedIn)
		commands[version] = append(commands[version], cmd)
	}
	// The outer key is the version of the kinds. Their original fields count as V1.
	want := map[compat.Version]golden.FieldCounts{
		compat.V1: {compat.V1: 390, compat.V2: 13, compat.V3: 5, compat.V5: 2},
		compat.V2: {compat.V1: 12, compat.V3: 5, compat.V5: 1}, compat.V3: {compat.V1: 8},
		compat.V5: {compat.V1: 49}}
	for version := range commands {
		golden.CheckFieldCounts(t, want[version], commands[version]...)
	}
}

// describeCommands records the encoding and the effect of each kind of command. Nodes of two
// releases apply the same log, and their states would diverge if an effect changed. An effect is
// recorded as the hash of a snapshot, so editing an entry of commandExamples changes it too.
func describeCommands(t *testing.T, g *golden.File) {
	c := command{id: requestID{1}, clusterTimeMillis: 2, kind: "lease", body: []byte("{}")}
	g.Bytes("command", c.encode())
	for _, kind := range slices.Sorted(maps.Keys(commandKinds)) {
		cmd, _ := commandKinds[kind].decode([]byte("null"))
		if commandKinds[kind].introducedIn <= compat.V1 {
			g.Shape("command "+kind, cmd)
		}
	}
	newDriver := func() *commandDriver {
		cryptotest.SetGlobalRandom(t, 1) // The examples generate secrets.
		return newCommandDriver(t)
	}
	snapshotOf := func(d *commandDriver) []byte {
		var snapshot bytes.Buffer
		if err := d.state.encode(&snapshot); err != nil {
			t.Fatal(err)
		}
		return snapshot.Bytes()
	}
	g.Value("snapshot before each example", string(snapshotOf(newDriver())))
	forEachCommand(t, func(name, kind string, example commandExample) {
		d := newDriver()
		cmd, c := example.build(d, 1), command{kind: kind}
		if c.setVersion(cmd, compat.V1) != nil {
			return
		}
		d.mustApply(kind, cmd)
		hash := sha256.Sum256(snapshotOf(d))
		g.Value("hash of the snapshot after the example "+name, fmt.Sprintf("%x", hash[:8]))
	})
}

// describeRPCs records the RPCs of this package. The golden test of package appliance notices a new
// RPC, which must then be added here.
func describeRPCs(g *golden.File) {
	g.Value(rpcPropose+" request", "a command")
	g.RPC(rpcRequestLease, limiter.Request{}, limiter.Response{})
	g.RPC(rpcCheckOwnershipClaim, fence.OwnershipClaim{}, nil)
	g.RPC(rpcPing, pingRequest{}, pingResponse{})
	g.RPC(rpcJoin, pingRequest{}, joinResponse{})
	g.RPC(rpcMembershipChange, membershipChange{}, nil)
	g.RPC(rpcNotifyRemoval, nil, nil)
	g.RPC(rpcListMissingAccounts, map[message.AccountID][]string{}, []string{})
	// These types belong to hashicorp/raft, so an update of that module can change them.
	for _, rpc := range [][2]any{
		{&raft.AppendEntriesRequest{}, raft.AppendEntriesResponse{}},
		{&raft.RequestVoteRequest{}, raft.RequestVoteResponse{}},
		{&raft.RequestPreVoteRequest{}, raft.RequestPreVoteResponse{}},
		{&raft.InstallSnapshotRequest{}, raft.InstallSnapshotResponse{}},
		{&raft.TimeoutNowRequest{}, raft.TimeoutNowResponse{}},
	} {
		g.RPC(rpcPath(rpc[0]), rpc[0], rpc[1])
	}
	g.Value("error codes", codeNotApplied, codeCommandRejected, codeStaleDatabase, codeNotLeader,
		CodeNotMember, CodeInvalidMembershipChange, CodeUnavailable)
}

// describeValues records what a shape cannot show: enumerations, custom encodings and credentials.
func describeValues(g *golden.File) {
	g.Value("rejection that nodes recognize by its text", fence.ErrEpochUnconfirmed)
	g.Value("kinds of access changes",
		fence.KindAccount, fence.KindEndpoint, fence.KindKey, fence.KindToken)
	g.Value("endpoint states", endpoint.StateHealthy, endpoint.StateFailing, endpoint.StateDisabled)
	g.Value("reasons for disabling", endpoint.DisabledByAccount, endpoint.DisabledByOperator,
		endpoint.DisabledAfterHTTP410, endpoint.DisabledAfterFailures)
	g.Value("breaker overrides", breaker.ForcedOpen, breaker.ForcedClosed, breaker.NoOverride)
	g.Value("plan modes", account.PlanModeEnforce, account.PlanModeShadow)
	g.Value("scopes", account.ScopeSend, account.ScopeRead, account.ScopeEndpoints)
	for reason := limiter.ReasonConcurrencyLimit; reason <= limiter.ReasonUnavailable; reason++ {
		g.Value(fmt.Sprint("rejection reason ", reason), int(reason))
	}
	g.JSON("breaker settings",
		breaker.Settings{FailureThreshold: 1, Timeout: 2, RecoveryTime: 3, CriticalProbeInterval: 4})
	g.JSON("duration", account.Duration(49*time.Hour))
	g.Bytes("namespaces of idempotency keys",
		[]byte(account.TestNamespace), []byte(account.PortalLinkNamespace))

	g.JSON("hash of an API key", account.HashSecret("secret"))
	keyID, _, _ := account.GenerateKey(account.Key{Account: tenant, ID: "idempotency key"})
	g.Value("ID of an API key", keyID)
	link := account.PortalLink{
		KeyID: keyID, AccountID: tenant, ResumeCount: 1, ExpiresAt: exampleTime,
	}
	g.Value("portal link", link.Sign("API key"))
	// The fingerprint hashes the JSON of a change, so even the order of the fields must stay.
	for _, c := range []endpoint.Change{
		{Create: &endpoint.Endpoint{URL: "https://example.org/?a&b"}},
		{Update: &endpoint.Update{Description: new("text")}},
		{Delete: &endpoint.Delete{}},
		{SetDisabled: &endpoint.SetDisabled{}},
		{RotateSecret: &endpoint.RotateSecret{}},
	} {
		g.JSON("idempotency key of an endpoint change", withNewIdempotencyKey(c, 1).Key)
	}
}
