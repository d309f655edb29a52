package cluster

import (
	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// platformOperations returns the operations on existing platforms. A platform is created together
// with its first key; see createKeyWithPlatform.
func (a Admin) platformOperations() []admin.Operation {
	return []admin.Operation{{
		Route: "GET /platforms", Summary: "list the platforms",
		MinRole: admin.RoleViewer,
		Command: "platform list",
		Handle:  a.listPlatforms,
	}, {
		Route: "PATCH /platforms/:name", Summary: "change platform :name",
		MinRole: admin.RoleAdmin, LoggedFields: "plan",
		Body:    access.Inputs{"callback_url plan": access.AdminRole},
		Command: "platform set NAME",
		Handle:  admin.WithJSONBody(a.updatePlatform),
	}, {
		Route: "DELETE /platforms/:name", Summary: "delete platform :name",
		MinRole: admin.RoleAdmin,
		Command: "platform delete NAME",
		Handle: func(req *admin.Request) (any, error) {
			return nil, a.RaftNode.Access.DeletePlatform(req.Context(), req.Param("name"))
		},
	}, {
		Route:   "GET /platforms/:name/secret",
		Summary: "read the signing secret of platform :name",
		MinRole: admin.RoleAdmin, ReturnsSensitiveData: true,
		Command: "platform secret show NAME",
		Handle: func(req *admin.Request) (any, error) {
			return a.platformSecret(req.Param("name"))
		},
	}, {
		Route:   "POST /platforms/:name/secret",
		Summary: "rotate the signing secret of platform :name",
		MinRole: admin.RoleAdmin, NeedsConfirmation: true,
		Headers: access.Inputs{"Idempotency-Key": access.AnyRole},
		Command: "platform secret rotate NAME",
		Handle:  a.rotatePlatformSecret,
	}}
}

// PlatformView is an account.Platform as it is shown to operators.
type PlatformView struct {
	Name string `json:"name"`
	// The path and query of CallbackURL are masked unless the caller may read secrets and this node
	// can decrypt the URL.
	CallbackURL string `json:"callback_url,omitzero"`
	Plan        string `json:"plan,omitzero"`
}

func (a Admin) platformForCaller(req *admin.Request, p account.Platform) PlatformView {
	callbackURL, err := a.RaftNode.Encryption.Keyring.Decrypt(p.CallbackURL.Text())
	if p.CallbackURL != "" && (err != nil || !req.AuthorizeSecretRead()) {
		callbackURL = message.Secret(p.CallbackURL.Origin() + "/masked").String()
	}
	return PlatformView{Name: p.Name(), CallbackURL: callbackURL, Plan: p.Plan}
}

func (a Admin) listPlatforms(req *admin.Request) (any, error) {
	var views []PlatformView
	for _, p := range a.RaftNode.Access.Platforms() {
		views = append(views, a.platformForCaller(req, p))
	}
	return admin.NewListResponse(views, nil)
}

// createKeyWithPlatform creates a key from template, and the key's platform if it is missing.
func (a Admin) createKeyWithPlatform(
	req *admin.Request, template account.Key, body CreateKeyRequest,
) (response CreateKeyResponse, err error) {
	cmd := account.CreatePlatformKey{Key: template, Plan: body.Plan}
	if cmd.CallbackURL, err = a.Validator.NormalizePlatformURL(body.CallbackURL); err != nil {
		return response, err
	}
	response.Key, response.Secret, err = a.RaftNode.Access.CreatePlatformKey(req.Context(), cmd)
	if response.Secret != "" {
		// Ignore the error. The signing secret can be read later, but the key is shown only once.
		signing, _ := a.platformSecret(account.Platform{AccountPrefix: body.AccountPrefix}.Name())
		response.CallbackSecret = signing.Secret
	}
	return response, err
}

// UpdatePlatformRequest is the body of PATCH /platforms/NAME. A nil field is left unchanged, and an
// empty value removes the setting.
type UpdatePlatformRequest struct {
	CallbackURL *string `json:"callback_url,omitzero"`
	Plan        *string `json:"plan,omitzero"`
}

func (a Admin) updatePlatform(req *admin.Request, body UpdatePlatformRequest) (any, error) {
	cmd := account.UpdatePlatform{Name: req.Param("name"), Plan: body.Plan}
	if body.CallbackURL != nil {
		callbackURL, err := a.Validator.NormalizePlatformURL(*body.CallbackURL)
		if err != nil {
			return nil, err
		}
		cmd.CallbackURL = &callbackURL
	}
	if err := a.RaftNode.Access.UpdatePlatform(req.Context(), cmd); err != nil {
		return nil, err
	}
	p, err := a.RaftNode.Access.Platform(cmd.Name)
	return a.platformForCaller(req, p), err
}

func (a Admin) platformSecret(name string) (WebhookSecretResponse, error) {
	signing, err := a.RaftNode.Access.PlatformSecret(name)
	return WebhookSecretResponse{signing, signing.DeriveTestSecret().Secret}, err
}

func (a Admin) rotatePlatformSecret(req *admin.Request) (any, error) {
	name := req.Param("name")
	if err := rotateSecret(req, name, a.RaftNode.Access.RotatePlatformSecret); err != nil {
		return nil, err
	}
	return a.platformSecret(name)
}
