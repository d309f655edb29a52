package account

import (
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// The commands. Their fields are written to the replicated log, so once a command was released, a
// new field needs a new kind of command: see commandKinds in package raftstate.
type (
	// UpdateAccount changes all fields of an account that are not nil, or none. With a Secret from
	// message.MintWebhookSecret, it makes the account if there is none.
	UpdateAccount struct {
		ID message.AccountID `json:"id"`
		Changes
		If     string `json:"if,omitzero"` // the version that it is for; empty means any; 0 means it is not there yet
		Secret string `json:"secret,omitzero"`

		At time.Time `json:"at"` // the proposer's clock, whole milliseconds, UTC
	}

	// Changes has the new values of an account's fields. Those that are nil stay as they are.
	Changes struct {
		Tier        *string `json:"tier,omitzero"`
		Name        *string `json:"name,omitzero"`
		CallbackURL *string `json:"callback_url,omitzero"`
		TimeZone    *string `json:"time_zone,omitzero"`
		Suspended   *bool   `json:"suspended,omitzero"`
		Senders     *string `json:"senders,omitzero"`
	}

	// DeleteAccount deletes an account and all of its keys.
	DeleteAccount struct {
		ID message.AccountID `json:"id"`
		If string            `json:"if,omitzero"`
		At time.Time         `json:"at"`
	}

	// CreateKey gives an account a key. Its id and hash come from MintKey.
	CreateKey Key

	// UseKeys notes that keys were used.
	UseKeys struct {
		IDs []string  `json:"ids"`
		At  time.Time `json:"at"`
	}

	// ReplaceSecret gives a key another secret. The old one is good for RotationGrace longer.
	ReplaceSecret struct {
		ID  string    `json:"id"`
		Old Hash      `json:"old"`
		New Hash      `json:"new"`
		At  time.Time `json:"at"`

		Signer Signer `json:"signer,omitzero"` // of the new one
	}

	// RevokeKey ends a key at once and for good, whatever the clocks of the nodes say.
	RevokeKey struct {
		ID      string            `json:"id"`
		Account message.AccountID `json:"account,omitzero"` // the key must belong to it; empty means any
		At      time.Time         `json:"at"`
		If      string            `json:"if,omitzero"`
	}

	// RotateWebhookSecret gives an account a new secret, from message.MintWebhookSecret. Webhooks
	// are signed with the old one, too, for RotationGrace.
	RotateWebhookSecret struct {
		Account message.AccountID `json:"account"`
		Secret  string            `json:"secret"`
		At      time.Time         `json:"at"`
	}
)

func (c UpdateAccount) Validate() error {
	var f fields
	if c.Secret != "" {
		f.id("id", c.ID.Name().String())
	}
	if c.Tier != nil {
		f.id("tier", *c.Tier)
	}
	if c.Name != nil {
		f.text("name", *c.Name, MaxName)
	}
	if c.TimeZone != nil {
		if _, err := time.LoadLocation(*c.TimeZone); err != nil || *c.TimeZone == "Local" {
			f.add("time_zone", "must be the name of one, such as Europe/Berlin")
		}
	}
	return f.err("the change")
}

// rights are those that a key may be restricted to. Empty means that it has all.
var rights = []string{"", message.RightSend, message.RightRead, message.RightEndpoints}

func (c CreateKey) Validate() error {
	var f fields
	f.text("label", c.Label, MaxLabel)
	if !slices.Contains(rights, c.Rights) {
		f.add("rights", "must be one of %s; a key without has all", strings.Join(rights[1:], ", "))
	}
	if c.TTL < 0 || c.TTL > maxTTL {
		f.add("ttl_seconds", "must be 1 to %d; a key without does not expire", maxTTL)
	}
	if c.Prefix != "" && (c.Account != "" || !message.ValidName(c.Prefix)) {
		f.add("prefix", "must be what names of accounts begin with, for a platform key")
	}
	return f.err("the key")
}

// PutPlan makes or replaces a plan.
type PutPlan struct {
	Plan
	If string `json:"if,omitzero"` // the version that it replaces; empty means any
	By string `json:"by"`
}

func (c PutPlan) Validate() error {
	var f fields
	f.id("name", c.Name)
	return errors.Join(f.err("the plan"), c.Plan.Validate())
}

// replaces returns p with the version that it gets when it replaces have, which may be nil.
func replaces(have *Plan, p Plan) *Plan {
	p = p.Normal()
	if have == nil {
		have = &Plan{}
	}
	p.Version = have.Version
	if !reflect.DeepEqual(p, *have) {
		p.Version++
	}
	return &p
}

// isVersion reports whether a change is for the present version. An empty one is for any.
func isVersion(want string, is any) bool { return want == "" || want == fmt.Sprint(is) }

func outdated(what string) Result {
	return refuse(problem.Outdated, "%s has changed since: look at it, and decide again", what)
}

// SetPlans takes up what has changed about plans since the last configuration. So of a file and
// PutPlan, the one counts that has changed a plan last, and a restart changes nothing.
//
// A plan that has left the configuration stays while an account is on it. A later SetPlans
// deletes it.
func (s *State) SetPlans(plans []Plan, by string) (none Result) {
	before := map[string]Plan{}
	for _, p := range s.Filed {
		before[p.Name] = p
	}
	var filed []Plan
	for _, p := range plans {
		p = p.Normal()
		if !reflect.DeepEqual(p, before[p.Name].Normal()) {
			s.Tiers[p.Name] = replaces(s.Tiers[p.Name], p)
		}
		filed = append(filed, p)
		delete(before, p.Name)
	}
	for _, name := range slices.Sorted(maps.Keys(before)) {
		if n, _ := s.On(name); n > 0 {
			filed = append(filed, before[name])
		} else {
			delete(s.Tiers, name)
		}
	}
	s.Filed, s.ChangedBy = filed, by
	return none
}

func (s *State) PutPlan(c PutPlan) Result {
	have := s.Tiers[c.Name]
	if have == nil && c.If != "" || have != nil && !isVersion(c.If, have.Version) {
		return outdated("plan " + c.Name)
	}
	p := replaces(have, c.Plan)
	s.Tiers[c.Name], s.ChangedBy = p, c.By
	return Result{Plan: p}
}
