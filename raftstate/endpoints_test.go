package raftstate

import (
	"testing"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
)

func TestEndpointsAreLimitedByPlanAndDeletedWithAccount(t *testing.T) {
	m := newTestFSM(nil)
	m.Accounts.PutPlan(account.PutPlan{Plan: account.Plan{Name: "small", MaxEndpoints: 1}})
	create := func(id, owner string) error {
		r := m.applyEndpointChange(endpoint.Change{
			Create: &endpoint.Endpoint{ID: id, Account: owner, URL: secret.URL("https://" + id)},
		})
		err, _ := r.(error)
		return err
	}
	if create("one", "a") == nil {
		t.Error("an endpoint was created for an account that does not exist")
	}
	m.Accounts.UpdateAccount(account.UpdateAccount{
		ID: "a", FieldChanges: account.FieldChanges{Plan: new("small")}, WebhookSecret: "s",
	})
	if err := create("one", "a"); err != nil {
		t.Error(err)
	}
	if create("two", "a") == nil {
		t.Error("the account got more endpoints than its plan allows")
	}
	m.applyLocked(1, command{kind: "delete_account", body: []byte(`{"id":"a","at":"2026-12-01T00:00:00Z"}`)}.encode())
	if _, deleted := m.Endpoints.DeletedAtByID["one"]; !deleted || m.Endpoints.ByID.Len() > 0 {
		t.Errorf("after deleting the account: got endpoints %v, want none", m.Endpoints.ByID)
	}
}
