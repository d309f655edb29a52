package account

import (
	"fmt"
	"time"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// The commands. Their fields are written to the replicated log, so once a command was released, a
// new field needs a new kind of command: see commandKinds in package raftstate.
type (
	// UpdateAccount changes all fields of an account that are not nil, or none. With a Secret from
	// message.GenerateWebhookSecret, it makes the account if there is none.
	UpdateAccount struct {
		ID message.AccountID `json:"id"`
		Changes
		If     string `json:"if,omitzero"` // the version that it is for; empty means any; 0 means it is not there yet
		Secret string `json:"secret,omitzero"`

		At time.Time `json:"at"` // the proposer's clock, whole milliseconds, UTC
	}

	// Changes has the new values of an account's fields. Those that are nil stay as they are.
	Changes struct {
		Tier        *string `json:"plan,omitzero"`
		Name        *string `json:"name,omitzero"`
		CallbackURL *string `json:"callback_url,omitzero"`
		TimeZone    *string `json:"time_zone,omitzero"`
		Suspended   *bool   `json:"suspended,omitzero"`
		Senders     *string `json:"providers,omitzero"`
	}

	// DeleteAccount deletes an account and all of its keys.
	DeleteAccount struct {
		ID message.AccountID `json:"id"`
		If string            `json:"if,omitzero"`
		At time.Time         `json:"at"`
	}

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

	// RotateWebhookSecret gives an account a new secret, from message.GenerateWebhookSecret. Webhooks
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
		f.id("plan", *c.Tier)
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

// isVersion reports whether a change is for the present version. An empty one is for any.
func isVersion(want string, is any) bool { return want == "" || want == fmt.Sprint(is) }

func outdated(what string) Result {
	return refuse(rejection.Outdated, "%s has changed since: look at it, and decide again", what)
}
