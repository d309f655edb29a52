package transfer

import (
	"context"
	"fmt"
	"strings"

	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/fence"
	"forebay/raftstate/secret"
)

// Journal reads the access journal; see postgres.Store.FindAccessChanges.
type Journal interface {
	FindAccessChanges(
		ctx context.Context, clusterIDs, objects []string,
	) ([]fence.AccessChange, error)
}

// Admin provides the admin API operations that export and import accounts.
type Admin struct {
	RaftNode  *raftstate.Node
	Journal   Journal // nil with the embedded store
	Settings  config.Source
	Validator Validator
}

// Validator validates values against this node's configuration, and normalizes them.
type Validator interface {
	ValidateAccountChanges(*account.FieldChanges) error
	ValidateProviderSettings(provider string, s account.ProviderSettings) error
	NormalizePlatformURL(rawURL string) (secret.URL, error)
	NormalizeEndpointURL(plaintext secret.URL, publicOnly bool) (secret.URL, error)
}

// Operations returns the operations that export and import accounts.
func (a Admin) Operations() []admin.Operation {
	const fileFields = "format version exported_at cluster_id may_be_stale " +
		"plans platforms platform_keys deleted_accounts accounts"
	return []admin.Operation{{
		Route: "POST /account-exports", Summary: "export accounts with their secrets",
		MinRole: admin.RoleAdmin, ReturnsSensitiveData: true, LoggedFields: "accounts decrypt",
		Body:    access.Inputs{"accounts decrypt": access.AdminRole},
		Command: "account export [NAME…]",
		Handle:  admin.WithJSONBody(a.handleExport),
	}, {
		Route: "POST /account-imports", Summary: "import accounts",
		MinRole: admin.RoleAdmin, NeedsConfirmation: true, MaxBodySize: maxFileBytes,
		Body:    access.Inputs{fileFields: access.AdminRole},
		Query:   access.Inputs{"dry_run recreate_deleted": access.AdminRole},
		Command: "account import FILE",
		Handle:  a.handleImport,
	}}
}

// ExportRequest is the body of POST /account-exports.
type ExportRequest struct {
	Accounts []string `json:"accounts,omitempty"` // names; empty means all accounts
	Decrypt  bool     `json:"decrypt,omitzero"`   // export the secrets in plaintext
}

func (a Admin) handleExport(req *admin.Request, body ExportRequest) (any, error) {
	state, isCurrent, err := a.RaftNode.CopyState()
	if err != nil {
		return nil, err
	}
	f, err := Export(state, body.Accounts)
	if err != nil {
		return nil, err
	}
	f.MayBeStale = !isCurrent
	if body.Decrypt {
		f.Decrypt(a.RaftNode.Encryption.Keyring)
		if _, keyIDs := f.Encryption(); len(keyIDs) > 0 {
			return nil, fmt.Errorf("decrypt export: %w: %s", secret.ErrKeyMissing, keyIDs)
		}
	}
	req.AddLogAttr("exported_accounts", len(f.Accounts))
	return nil, f.Encode(req.StreamWriter("application/json"))
}

func (a Admin) handleImport(req *admin.Request) (any, error) {
	im := &importer{cfg: a.Settings.RunningConfig(), keyring: a.RaftNode.Encryption.Keyring}
	f, err := a.readImportRequest(req, im)
	if err != nil {
		return nil, err
	}

	// A node that lacks the cluster's encryption key cannot store any secret.
	if _, err := a.RaftNode.SigningSecret(); err != nil {
		return nil, err
	}

	if im.target, err = a.RaftNode.BeginImport(req.Context()); err != nil {
		return nil, err
	}
	if im.journal, err = a.readJournal(req.Context(), f); err != nil {
		req.Log("admin: cannot compare an import with the access journal", "error", err)
		im.report.Warnings = append(im.report.Warnings, "The database cannot be read, so keys, "+
			"endpoints and accounts that were revoked or deleted after the export may work again.")
	}

	if err := im.addFile(f); err != nil {
		return nil, err
	}
	if im.report.DryRun {
		return im.report, nil
	}

	if err := req.Confirm(strings.Join(im.report.Warnings, " ")); err != nil {
		return nil, err
	}

	req.AddLogAttr("added", im.report.Added)
	err = im.target.Commit(req.Context(), func(count int) {
		req.ReportProgress(admin.Progress{Action: "imported", Count: count, Unit: "objects"})
	})
	if err != nil {
		return nil, fmt.Errorf("%w: %v", problem.New(problem.UnknownOutcome, "the import was "+
			"interrupted, and a part of the file may have been imported; repeat it to import "+
			"the rest"), err)
	}
	return im.report, nil
}

// readImportRequest sets the options of im, and returns the decrypted and validated file.
func (a Admin) readImportRequest(req *admin.Request, im *importer) (f *File, err error) {
	if im.report.DryRun, err = readFlag(req, "dry_run"); err != nil {
		return nil, err
	}
	if im.recreateDeleted, err = readFlag(req, "recreate_deleted"); err != nil {
		return nil, err
	}
	if f, err = Parse(req.RawBody()); err != nil {
		return nil, err
	}
	f.Decrypt(im.keyring)
	if _, keyIDs := f.Encryption(); len(keyIDs) > 0 {
		return nil, problem.New(problem.Invalid, fmt.Sprintf("nothing was imported, because this "+
			"node cannot decrypt the secrets that start with fb_enc_%s: pass the exporting "+
			"cluster's encryption key with --key-file, or export with --decrypt", keyIDs[0]))
	}
	if err := a.validate(f); err != nil {
		return nil, err
	}
	var names []string
	for _, acct := range f.Accounts {
		names = append(names, acct.ID)
	}
	req.AddLogAttr("accounts", abbreviate(names))
	return f, nil
}

// readFlag returns a Boolean query parameter, and adds a true one to the audit log entry.
func readFlag(req *admin.Request, name string) (bool, error) {
	switch req.Query(name) {
	case "", "false":
		return false, nil
	case "true":
		req.AddLogAttr(name, true)
		return true, nil
	}
	return false, httpapi.InvalidParameter(name, "must be true or false")
}

// readJournal returns the latest changes to the file's objects that this node's database knows of.
// If the Raft state was lost, the database also has the journal of the exporting cluster.
func (a Admin) readJournal(ctx context.Context, f *File) (map[string]fence.AccessChange, error) {
	if a.Journal == nil {
		return nil, nil
	}
	var objects []string
	for _, k := range f.PlatformKeys {
		objects = append(objects, k.ID)
	}
	for _, acct := range f.Accounts {
		objects = append(objects, string(acct.Identity.toStored()))
		for _, k := range acct.Keys {
			objects = append(objects, k.ID)
		}
		for _, e := range acct.Endpoints {
			objects = append(objects, e.ID)
		}
	}
	clusterIDs := []string{a.RaftNode.ClusterID(), f.ClusterID}
	changes, err := a.Journal.FindAccessChanges(ctx, clusterIDs, objects)
	latest := map[string]fence.AccessChange{}
	for _, c := range changes {
		if c.At.After(latest[c.ID()].At) {
			latest[c.ID()] = c
		}
	}
	return latest, err
}
