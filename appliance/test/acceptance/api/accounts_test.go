package api

import (
	"fmt"
	"io"
	"maps"
	"net/http"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/sink/channel/email"
)

// TestAccountSuspensionCancellationAndDeletion follows an account through its lifecycle:
//
//   - While the account is suspended, its pending messages show the suspension as their hold
//     reason. They are delivered once the account is resumed.
//   - One command cancels the pending messages on all nodes.
//   - An account with pending messages cannot be deleted unless the operator says what to do with
//     them.
//   - A new account with the same name sees none of the old account's data.
func TestAccountSuspensionCancellationAndDeletion(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		c := acceptance.StartNodes(t, 3, append(options, appliancetest.WithWebhooks)...)
		webhooks := appliancetest.NewWebhookReceiver(t)
		webhooks.FailNext("/held", 1<<30)
		operator, ctx := c.Nodes[2].Admin, t.Context()
		retryingIDByNode, scheduledIDByNode := map[uint16]string{}, map[uint16]string{}
		for nodeID, n := range c.Nodes {
			retryingIDByNode[nodeID] = n.MustSubmit(map[string]any{
				"channel": "webhook", "to": webhooks.URL + "/held", "body": "x",
			})
			scheduledIDByNode[nodeID] = n.MustSubmit(map[string]any{
				"channel": "webhook", "to": webhooks.URL + "/later", "body": "x", "send_at": time.Now().Add(time.Hour),
			})
		}
		waitForViewToContain := func(ids map[uint16]string, want string) {
			t.Helper()
			for nodeID, id := range ids {
				appliancetest.Eventually(t, time.Minute, fmt.Sprintf("%s of node %d has %s", id, nodeID, want),
					func() bool {
						text, err := operator.Message(ctx, id)
						return err == nil && strings.Contains(string(text), want)
					})
			}
		}
		setSuspended := func(suspended bool) {
			t.Helper()
			_, err := operator.PatchAccount(ctx, "acme", account.FieldChanges{Suspended: &suspended})
			must(t, "suspend or resume", err)
		}
		setSuspended(true)
		waitForViewToContain(retryingIDByNode, `"hold_reason":"suspended"`)
		webhooks.FailNext("/held", 0)
		setSuspended(false)
		waitForViewToContain(retryingIDByNode, `"status":"delivered"`)

		checkExportAndErasure(t, webhooks, c.Nodes[1], c.Nodes[2], c.Nodes[3])

		c.WaitForAPIKey(c.APIKey)
		keyedBody := `{"channel":"archive","body":"once"}`
		_, firstResponse := c.Nodes[1].Submit(keyedBody, "Idempotency-Key", "k")
		c.Nodes[1].WaitForStatus(firstResponse.ID, "stored")
		if err := operator.DeleteAccount(ctx, "acme", ""); !problem.Is(err, problem.MessagesWaiting) {
			t.Errorf("delete account with pending messages: got %v, want messages_waiting", err)
		}
		if response, err := operator.CancelAccountMessages(ctx, "acme"); err != nil ||
			response.Canceled != len(scheduledIDByNode) {
			t.Errorf("cancel: %+v, %v; want %d", response, err, len(scheduledIDByNode))
		}
		waitForViewToContain(scheduledIDByNode, `"status":"canceled"`)
		must(t, "delete the account", operator.DeleteAccount(ctx, "acme", ""))

		key := appliancetest.EnsureAccount(t, operator, "acme", "development")
		c.WaitForAPIKey(key)
		for nodeID, n := range c.Nodes {
			n.APIKey = key
			for _, path := range []string{"/v1/messages?limit=100", "/v1/usage"} {
				if status, text := n.Request(http.MethodGet, path, ""); status != http.StatusOK ||
					!strings.Contains(text, `"data":[]`) {
					t.Errorf("node %d, GET %s as a re-created account: got %d %s, want no data",
						nodeID, path, status, text)
				}
			}
			if status, _ := n.Get("/v1/messages/" + firstResponse.ID); status != http.StatusNotFound {
				t.Errorf("node %d, message of the deleted account: got %d, want 404", nodeID, status)
			}
		}
		status, repeatResponse := c.Nodes[1].Submit(keyedBody, "Idempotency-Key", "k")
		if status != http.StatusAccepted || repeatResponse.ID == firstResponse.ID {
			t.Fatalf("idempotency key of the deleted account: got %d %+v, want a new message", status, repeatResponse)
		}
		c.Nodes[1].WaitForStatus(repeatResponse.ID, "stored")
		newID := c.Nodes[2].MustSubmit(map[string]any{"channel": "archive", "body": "x"})
		c.Nodes[2].WaitForStatus(newID, "stored")
		// The admin API shows a message's account by name, so that operators can copy that name
		// into queries.
		waitForViewToContain(map[uint16]string{2: newID}, `"account":"acme"`)
		totalUsage := func(query string) uint64 {
			u, err := admin.Call[httpapi.UsageView](ctx, operator.Client, "GET /usage/acme"+query, nil)
			must(t, "get usage", err)
			return u.Total
		}
		// The re-created account has two messages: the one submitted to node 1 with the idempotency
		// key, and the one submitted to node 2.
		if deletedUsage, newUsage := totalUsage("?deleted=1"), totalUsage(""); deletedUsage == 0 || newUsage != 2 {
			t.Errorf("got usage %d for the deleted account and %d for the new one, want more than 0 and 2",
				deletedUsage, newUsage)
		}
		checkBillingToken(t, c)
	})
}

// checkBillingToken changes plans and accounts on node 1, using a token that was created on node 3.
// Node 3 must apply the plan change, and node 3's configuration history must show the change.
func checkBillingToken(t *testing.T, c *appliancetest.Cluster) {
	t.Helper()
	ctx, node3Admin := t.Context(), c.Nodes[3].Admin
	token, err := admin.Call[cluster.CreateTokenResponse](ctx, node3Admin.Client, "POST /tokens",
		account.Operator{Name: "bills", Role: admin.RoleBilling})
	must(t, "create a token", err)
	billingClient, err := admin.NewClient("http://"+c.Nodes[1].OpsAddr().String(), token.Secret)
	must(t, "create a client", err)
	billingClient.Dial = sim.Dialer(t)
	defer billingClient.Close()
	acceptance.AwaitRaftCatchUp(t, c.Nodes[1])
	if _, err := admin.Call[any](ctx, billingClient, "GET /messages", nil); !problem.Is(err, problem.Forbidden) {
		t.Errorf("list messages with a billing token: got %v, want forbidden", err)
	}
	adminToken, err := admin.Call[cluster.CreateTokenResponse](ctx, node3Admin.Client, "POST /tokens",
		account.Operator{Name: "shop", Role: admin.RoleAdmin})
	must(t, "create another token", err)
	checkIdempotentProvisioning(t, c, adminToken.Secret)
	putPlan := func(planFields map[string]any) error {
		_, err := admin.Call[any](ctx, billingClient, "PUT /plans/basic", planFields)
		return err
	}
	for _, requestsPerMinute := range []int{70, 77, 77} {
		must(t, "change a plan",
			putPlan(map[string]any{"requests_per_minute": requestsPerMinute, "burst": 7, "text_retention": "7d"}))
	}
	if err := putPlan(map[string]any{"burst": 0, "mode": "red"}); !problem.Is(err, problem.Invalid) ||
		!strings.Contains(err.Error(), "burst") || !strings.Contains(err.Error(), "mode") {
		t.Errorf("invalid plan: got %v, want an error that names both fields", err)
	}
	if err := putPlan(map[string]any{"color": "red"}); !problem.Is(err, problem.Malformed) ||
		!strings.Contains(err.Error(), "color") {
		t.Errorf("unknown field of a plan: got %v, want an error that names the field", err)
	}
	hasNewPlanLimit := func(node uint16) bool {
		return strings.Contains(c.Nodes[node].RunningConfig().YAML, "requests_per_minute: 77\n")
	}
	appliancetest.Eventually(t, time.Minute, "another node's history has the change", func() bool {
		configHistory, err := node3Admin.ConfigHistory(ctx)
		return err == nil && configHistory[0].Source == "cluster" && configHistory[0].Actor == "bills" &&
			configHistory[0].IsInEffect && hasNewPlanLimit(3)
	})
	if got := acceptance.DriftedConfigKeys(t, c.Nodes[3]); got != nil {
		t.Errorf("a plan changed through the API is reported as drift: %q", got)
	}
	contentPath := "/messages/" +
		c.Nodes[3].MustSubmit(map[string]any{"channel": "archive", "body": "between us"}) + "/content"
	if _, err := admin.Call[any](ctx, node3Admin.Client, "GET "+contentPath, nil); err != nil {
		t.Errorf("read message content: %v", err)
	}
	if auditLog, err := admin.Call[admin.ListResponse[map[string]any]](ctx, node3Admin.Client, "GET /audit-log",
		nil); err != nil || auditLog.Data[0]["request"] != "GET /admin/v1"+contentPath ||
		!strings.HasPrefix(fmt.Sprint(auditLog.Data[0]["actor"]), "uid=") {
		t.Errorf("the audit log does not show who read the message content: %v, %v", auditLog.Data[:1], err)
	}
}

// checkIdempotentProvisioning sends the same account and key management requests to different
// nodes, as a provisioning system that retries would. Nothing may be created twice, and a request
// with an outdated If-Match version must change nothing.
func checkIdempotentProvisioning(t *testing.T, c *appliancetest.Cluster, token string) {
	t.Helper()
	etag, keyID := "", ""
	for _, step := range []struct {
		node                        uint16
		method, path, body, headers string
		status                      int
		want                        string
	}{
		{1, "PUT", "/accounts/shop", `{"plan":"basic","name":"Shop","providers":["nobody"]}`, "", 404, "nobody"},
		{1, "GET", "/accounts/shop", "", "", 404, ""},
		{1, "PUT", "/accounts/shop", `{"plan":"basic","name":"Shop","time_zone":"Europe/Berlin"}`, "", 201,
			`"name":"Shop"`},
		{2, "PUT", "/accounts/shop", `{"plan":"basic","name":"Shop"}`, "", 200, `"time_zone":"Europe/Berlin"`},
		{2, "PATCH", "/accounts/shop", `{"name":"Store"}`, `If-Match "7"`, 412, `"outdated"`},
		{1, "POST", "/accounts/shop/keys", `{"label":"a"}`, "Idempotency-Key k", 201, `"key":"fb_live_`},
		{2, "POST", "/accounts/shop/keys", `{"label":"a"}`, "Idempotency-Key k", 200, `"label":"a"`},
		{2, "POST", "/accounts/shop/keys", `{"label":"b"}`, "Idempotency-Key k", 422, `"idempotency_mismatch"`},
		{1, "DELETE", "/accounts/shop/keys/KEY", "", `If-Match "7"`, 412, `"outdated"`},
		{1, "DELETE", "/accounts/shop/keys/KEY", "", `If-Match "1"`, 200, `"revoked_at"`},
		{1, "DELETE", "/accounts/shop/keys/KEY", "", "", 200, `"revoked_at"`},
		{2, "DELETE", "/accounts/shop?waiting=cancel", "", `If-Match "7"`, 412, `"outdated"`},
		{2, "DELETE", "/accounts/shop?waiting=cancel", "", "If-Match ETAG", 204, ""},
		{1, "GET", "/accounts/shop", "", "", 404, ""},
	} {
		acceptance.AwaitRaftCatchUp(t, c.Nodes[step.node])
		r, err := http.NewRequest(step.method, "http://"+c.Nodes[step.node].OpsAddr().String()+"/admin/v1"+
			strings.Replace(step.path, "KEY", keyID, 1), strings.NewReader(step.body))
		must(t, "create a request", err)
		name, value, _ := strings.Cut(step.headers, " ")
		r.Header = http.Header{"Authorization": {"Bearer " + token}, "Content-Type": {"application/json"}}
		if name != "" {
			r.Header.Set(name, strings.Replace(value, "ETAG", etag, 1))
		}
		response, err := c.Nodes[step.node].Client.Do(r)
		must(t, "send the request", err)
		text, err := io.ReadAll(response.Body)
		must(t, "read the response", err)
		response.Body.Close()
		if response.StatusCode != step.status || !strings.Contains(string(text), step.want) {
			t.Errorf("%s %s %s: got %d %s, want %d %s",
				step.method, step.path, step.headers, response.StatusCode, text, step.status, step.want)
		}
		if step.method == "PUT" {
			etag = response.Header.Get("ETag")
		}
		if response.StatusCode == http.StatusCreated && step.method == "POST" {
			keyID = regexp.MustCompile(`"id":"(\w+)"`).FindStringSubmatch(string(text))[1]
		}
	}
}

// checkExportAndErasure checks that a person's messages on all nodes can be exported and erased.
// After the erasure, the API must not show the erased messages, and those that were pending must
// not be sent. Verification must still pass on every node. Other people's messages must be kept.
func checkExportAndErasure(t *testing.T, webhooks *appliancetest.WebhookReceiver, nodes ...*appliancetest.Node) {
	t.Helper()
	annSubject, bobSubject := erasure.DataSubject{To: webhooks.URL + "/ann"},
		erasure.DataSubject{To: webhooks.URL + "/bob"}
	webhooks.FailNext("/ann", 1<<30)
	var ids []string
	for i, n := range nodes {
		for _, overrides := range []map[string]any{
			{}, {"channel": "archive"}, {"send_at": time.Now().Add(time.Hour)}, {"to": bobSubject.To},
		} {
			fields := map[string]any{
				"channel": "webhook", "to": annSubject.To, "body": fmt.Sprint("text ", i),
				"callback_url": webhooks.URL + "/callback",
			}
			maps.Copy(fields, overrides)
			if id := n.MustSubmit(fields); fields["to"] == annSubject.To {
				ids = append(ids, id)
			}
		}
	}
	nodes[0].MustSubmit(map[string]any{
		"channel": "webhook", "to": bobSubject.To, "body": "a reply to Ann's", "client_ref": ids[0],
	})
	operator := nodes[0].Admin
	export := func(subject erasure.DataSubject) string {
		t.Helper()
		var text strings.Builder
		_, err := operator.Stream(t.Context(), "POST /exports", subject, &text)
		must(t, "export", err)
		return text.String()
	}
	text, bobExport := export(annSubject), export(bobSubject)
	for i, id := range ids {
		if strings.Count(text, `"id":"`+id+`"`) != 1 || !strings.Contains(text, fmt.Sprintf(`"body":"text %d"`, i/3)) {
			t.Errorf("the export lacks %s:\n%s", id, text)
		}
	}
	nodes[0].BackUp(filepath.Join(t.TempDir(), "backup"))
	response, err := admin.Call[erasure.Response](t.Context(), operator.Client, "POST /erasures", annSubject)
	if err != nil || response.Erased != len(ids) || len(response.AffectedBackupTimes) != 1 {
		t.Errorf("erase: got %+v, %v; want %d messages, and one backup that still contains them",
			response, err, len(ids))
	}
	webhooks.FailNext("/ann", 0)
	if exportAfterErasure := export(annSubject); exportAfterErasure != "" ||
		strings.Count(export(bobSubject), "\n") != strings.Count(bobExport, "\n") {
		t.Errorf("after the erasure, the other person's export has changed or this export is not empty:\n%s",
			exportAfterErasure)
	}
	for _, n := range nodes {
		for _, id := range ids {
			if status, _ := n.Get("/v1/messages/" + id); status != http.StatusNotFound {
				t.Errorf("%s is still found: %d", id, status)
			}
		}
		if page, err := n.Admin.ListMessages(t.Context(), appliancetest.MessageQuery{Limit: 100}); err != nil ||
			strings.Contains(fmt.Sprintf("%s", page.Data), "/ann") {
			t.Errorf("the admin API still lists an erased message: %s, %v", page.Data, err)
		}
		if verification, err := n.Admin.Verify(t.Context(), time.Time{}); err != nil || verification.MissingCount != 0 {
			t.Errorf("verify: %+v, %v", verification, err)
		}
	}
	if got := webhooks.AcceptedBodies("/ann"); len(got) > 0 {
		t.Errorf("erased messages were delivered: %q", got)
	}
}

// TestPlatformHandlesPlanChangesSupportRequestsAndErasure simulates a platform with many users on
// three plans, a billing system that changes their plans, a support desk, and a user who requests
// erasure. Each actor has a key or token with the least privilege it needs, and uses only
// documented routes.
func TestPlatformHandlesPlanChangesSupportRequestsAndErasure(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks,
			appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()), func(c *config.Config) {
				c.Channels.Email = email.Settings{
					Enabled: true, Host: "127.0.0.1", Port: 1, TLS: "starttls", From: "a@example.org", Connections: 1,
				}
			})
		n, webhooks := c.Nodes[1], appliancetest.NewWebhookReceiver(t)
		checkExportAndErasure(t, webhooks, n)
		checkErasureOfCcAndBcc(t, n)

		users := testenv.IterationCount(60, 1000)
		plans := []string{"basic", "premium", "enterprise"}
		platformKey, err := admin.Call[cluster.CreateKeyResponse](t.Context(), n.Admin.Client, "POST /keys",
			cluster.CreateKeyRequest{IsPlatformKey: true, AccountPrefix: "user-"})
		must(t, "create the platform key", err)
		for _, node := range c.Nodes {
			acceptance.AwaitRaftCatchUp(t, node)
			node.APIKey = platformKey.Secret
		}
		var workers sync.WaitGroup
		for worker := range 20 {
			workers.Go(func() {
				for user := worker; user < users; user += 20 {
					name := fmt.Sprint("user-", user)
					if status, text := c.Nodes[uint16(worker%3+1)].Request("POST", "/v1/messages",
						`{"channel":"archive","to":"`+name+`@example.org","body":"hello"}`,
						"Forebay-Account", name, "Forebay-Plan", plans[user%3]); status != http.StatusAccepted {
						t.Errorf("submit for %s: got %d %s, want 202", name, status, text)
					}
				}
			})
		}
		workers.Wait()
		for _, node := range c.Nodes {
			appliancetest.WaitUntilDrained(t, node.Admin)
		}

		clientsByRole := map[string]*admin.Client{}
		for i, role := range []string{admin.RoleBilling, admin.RoleViewer, admin.RoleAdmin} {
			token, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens",
				map[string]string{"name": role, "role": role})
			must(t, "create a token", err)
			clientsByRole[role], err = admin.NewClient(c.Nodes[uint16(i+1)].OpsURL, token.Secret)
			must(t, "create a client", err)
			clientsByRole[role].Dial = sim.Dialer(t)
			t.Cleanup(clientsByRole[role].Close)
			acceptance.AwaitRaftCatchUp(t, c.Nodes[uint16(i+1)])
		}
		callAs := func(role, route string, body any) string {
			response, err := admin.Call[jsontext.Value](t.Context(), clientsByRole[role], route, body)
			return fmt.Sprint(string(response), err)
		}
		for _, step := range []struct {
			role, route string
			body        any
			want        string
		}{
			{admin.RoleBilling, "PATCH /accounts/user-7", map[string]string{"plan": "enterprise"},
				`"plan":"enterprise"`},
			{admin.RoleBilling, "GET /messages?account=user-7", nil, "this token "},
			{admin.RoleViewer, "GET /messages?account=user-7", nil, `"to":"user-7@example.org"`},
			{admin.RoleViewer, "POST /erasures", erasure.DataSubject{Account: "user-7"}, "this token "},
			{admin.RoleAdmin, "POST /erasures", erasure.DataSubject{Account: "user-7"}, `"erased":1,`},
			{admin.RoleViewer, "GET /messages?account=user-7", nil, `"data":[]`},
			{admin.RoleViewer, "GET /messages?account=user-8", nil, `"to":"user-8@example.org"`},
			{admin.RoleViewer, "GET /verify", nil, `"missing":0`},
		} {
			if got := callAs(step.role, step.route, step.body); !strings.Contains(got, step.want) {
				t.Errorf("%s: %s: got %s, want %s", step.role, step.route, got, step.want)
			}
		}
		if _, text := n.Request("GET", "/v1/limits", "", "Forebay-Account", "user-7"); !strings.Contains(text,
			`"enterprise"`) {
			t.Errorf("limits of the user: got %s, want the new plan", text)
		}
		checkQuotaNotifications(t, c, webhooks, clientsByRole)

		// One response contains the audit logs of all nodes, and lists the nodes that did not
		// respond.
		auditLog, err := admin.Call[admin.ListResponse[jsontext.Value]](t.Context(), n.Admin.Client,
			"GET /audit-log", nil)
		must(t, "get the audit log", err)
		for _, want := range []string{
			`PUT /admin/v1/plans/metered","actor":"billing"`, `GET /admin/v1/messages","actor":"viewer"`,
			`POST /admin/v1/erasures","actor":"admin"`,
		} {
			if len(auditLog.NodeErrors) > 0 || !strings.Contains(fmt.Sprintf("%s", auditLog.Data), want) {
				t.Errorf("the audit log lacks %s: %s, %v", want, auditLog.Data, auditLog.NodeErrors)
			}
		}
		c.Stop(3)
		auditLog, err = admin.Call[admin.ListResponse[jsontext.Value]](t.Context(), n.Admin.Client,
			"GET /audit-log", nil)
		if err != nil || len(auditLog.NodeErrors) != 1 || !strings.Contains(auditLog.NodeErrors[0], "node 3: ") {
			t.Errorf("without node 3: %v, %v", auditLog.NodeErrors, err)
		}
	})
}

// checkQuotaNotifications gives an account a daily quota. All nodes together must accept exactly
// that many messages, and the account must be notified at 80% and at 100%.
func checkQuotaNotifications(
	t *testing.T, c *appliancetest.Cluster, webhooks *appliancetest.WebhookReceiver,
	clientsByRole map[string]*admin.Client,
) {
	t.Helper()
	const perDay = 20
	var key cluster.CreateKeyResponse
	for _, step := range []struct {
		role, request string
		body          any
	}{
		{admin.RoleBilling, "PUT /plans/metered",
			map[string]any{"requests_per_minute": 1000, "burst": 1000, "concurrent": 100, "per_day": perDay}},
		{admin.RoleAdmin, "PUT /accounts/metered", map[string]any{
			"plan": "metered", "time_zone": "Pacific/Kiritimati", "callback_url": webhooks.URL + "/quota",
		}},
		{admin.RoleBilling, "GET /usage/metered", nil},
		{admin.RoleAdmin, "POST /accounts/metered/keys", nil},
	} {
		var err error
		key, err = admin.Call[cluster.CreateKeyResponse](t.Context(), clientsByRole[step.role], step.request, step.body)
		must(t, step.request, err)
	}
	c.WaitForAPIKey(key.Secret)
	acceptances := appliancetest.NewAcceptanceLog()
	send := func(times int) {
		for range times {
			for nodeID, n := range c.Nodes {
				target := n.Target()
				target.APIKey = key.Secret
				acceptances.Submit(target, int(nodeID))
			}
		}
	}
	appliancetest.Eventually(t, time.Minute, "the daily quota is used up", func() bool {
		send(1)
		return acceptances.CountWithOutcome("202") >= perDay
	})
	send(5)
	if acceptances.CountWithOutcome("202") != perDay {
		t.Errorf("got %d accepted, want %d: %s", acceptances.CountWithOutcome("202"), perDay, acceptances.Summary())
	}
	appliancetest.Eventually(t, time.Minute, "the account is notified once at 80% and once at 100%", func() bool {
		notificationBodies := strings.Join(webhooks.AcceptedBodies("/quota"), "\n")
		return strings.Count(notificationBodies, `"quota.reached"`) == 2 &&
			strings.Contains(notificationBodies, `"percent":80`) &&
			strings.Contains(notificationBodies, `"percent":100`)
	})
}

// checkErasureOfCcAndBcc erases a person's data. The erasure must include emails that list the
// person's address in Cc or Bcc, regardless of letter case. It must also remove the address from
// the suppression list.
func checkErasureOfCcAndBcc(t *testing.T, n *appliancetest.Node) {
	t.Helper()
	baseSubmission := map[string]any{
		"channel": "email", "to": "bob@example.org", "subject": "s", "body": "b", "send_at": time.Now().Add(time.Hour),
	}
	keptID := n.MustSubmit(baseSubmission)
	idsToErase := []string{}
	for field, value := range map[string]any{
		"cc": []string{"Eve@example.org"}, "bcc": []string{"x@example.org", "eve@example.org"}, "to": "EVE@example.org",
	} {
		variantFields := maps.Clone(baseSubmission)
		variantFields[field] = value
		idsToErase = append(idsToErase, n.MustSubmit(variantFields))
	}
	for _, address := range []string{"eve@example.org", "zoe@example.org"} {
		if status, text := n.Request("PUT", "/v1/suppressions/"+address,
			`{"reason":"manual"}`); status != http.StatusNoContent {
			t.Errorf("suppress %s: got %d %s, want 204", address, status, text)
		}
	}
	response, err := admin.Call[erasure.Response](t.Context(), n.Admin.Client, "POST /erasures",
		erasure.Request{DataSubject: erasure.DataSubject{To: "eve@example.org"}, RemoveOptOuts: true})
	if err != nil || response.Erased != len(idsToErase) {
		t.Errorf("erase: %+v, %v, want %d messages", response, err, len(idsToErase))
	}
	for _, id := range idsToErase {
		if status, _ := n.Get("/v1/messages/" + id); status != http.StatusNotFound {
			t.Errorf("%s is still found: %d", id, status)
		}
	}
	if v := n.GetMessage(keptID); v.Status != "scheduled" {
		t.Errorf("email to another person: got %+v, want it scheduled", v)
	}
	if _, suppressionList := n.Request("GET", "/v1/suppressions", ""); strings.Contains(suppressionList, "eve") ||
		!strings.Contains(suppressionList, "zoe") {
		t.Errorf("suppression list: got %s, want zoe but not eve", suppressionList)
	}
}
