package transfer

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/config"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/fence"
	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// Report describes what an import has done or, for a dry run, would do.
type Report struct {
	DryRun   bool   `json:"dry_run,omitzero"`
	Added    Counts `json:"added"`
	Existing Counts `json:"existing"` // the objects that the cluster already had
	// Differences lists the objects that are not in the cluster as they are in the file.
	Differences []Difference `json:"differences"`
	// Warnings holds the consequences that the operator has to confirm, as full sentences.
	Warnings []string `json:"warnings"`
}

// Counts holds the number of objects of each kind.
type Counts struct {
	Plans     int `json:"plans"`
	Platforms int `json:"platforms"`
	Accounts  int `json:"accounts"`
	Keys      int `json:"keys"`
	Endpoints int `json:"endpoints"`
}

// Difference says how an object in the cluster differs from the file. It contains no values.
type Difference struct {
	Object  string `json:"object"` // such as "key bpfbegvdfv35"
	Account string `json:"account,omitzero"`
	Detail  string `json:"detail"`
}

// importer adds the objects of a validated file to a raftstate.Import, which it does not commit.
type importer struct {
	target          *raftstate.Import
	cfg             config.Config
	keyring         *secret.Keyring
	journal         map[string]fence.AccessChange // the latest change to each object, by changeID
	recreateDeleted bool

	errors fileErrors
	report Report

	// The remaining fields are the material for Report.Warnings.
	newPrefixes     []string // of the added platforms and active platform keys
	addedAccounts   []string
	skippedAccounts []string // deleted in the cluster
	joiningAccounts []string // added to a platform that is not in the file
}

// addFile adds the objects in the order that the package comment explains.
func (im *importer) addFile(f *File) error {
	for i, p := range f.Plans {
		im.addPlan(fileRoot.element("plans", i), p, f.Version)
	}
	for i, p := range f.Platforms {
		im.addPlatform(fileRoot.element("platforms", i), p)
	}
	byGeneration := func(a, b DeletedAccount) int { return cmp.Compare(a.Generation, b.Generation) }
	for _, deleted := range slices.SortedFunc(slices.Values(f.DeletedAccounts), byGeneration) {
		im.addDeletedAccount(fileRoot.field("deleted_accounts"), deleted)
	}
	for i := range f.Accounts {
		im.addAccount(accountLocation(i, &f.Accounts[i]), f.Accounts[i], f.Platforms)
	}
	im.addKeys(fileRoot, "platform_keys", f.PlatformKeys, "")

	im.warn(im.skippedAccounts, "These accounts were deleted in this cluster, and are not "+
		"imported without --recreate-deleted")
	im.warn(im.joiningAccounts, "These accounts join a platform that is not in the file, which "+
		"can then receive their callbacks")
	im.warn(im.addedAccountsUnderOtherKeys(f), "Platform keys that are not in the file get "+
		"access to these accounts")
	im.warn(im.otherAccountsUnderNewPrefixes(f), "The file's platforms or platform keys also get "+
		"the callbacks of, or access to, these accounts that are not in the file")
	return im.errors.toProblem()
}

// add adds an object to the target. If the object is rejected, add records why and ok is false.
func (im *importer) add(at location, o raftstate.ImportObject) (added, ok bool) {
	added, err := im.target.Add(o)
	if r, ok := errors.AsType[*rejection.Error](err); ok && r.Kind == rejection.Forbidden {
		// The rejection's own text is for clients, and tells them to delete endpoints.
		im.errors.add(at, "exceeds the account's state_bytes limit: raise overrides.state_bytes "+
			"in the file, or in the cluster if the account exists")
		return false, false
	}
	im.errors.addError(at, err)
	return added, err == nil
}

func (im *importer) addPlan(at location, p Plan, fileVersion int) {
	subject := "plan " + p.Name
	if account.ChannelNames(p.Channels).HasHTTPWithoutSMS() {
		switch isExplicit := fileVersion >= explicitSMSVersion; {
		case isExplicit && im.target.Version < compat.V4: // the plan would allow SMS
			im.errors.addError(at, compat.ErrNotFinalized)
		case !isExplicit && im.target.Version >= compat.V4:
			p.Channels = append([]string{message.ChannelSMS.String()}, p.Channels...)
			subject += " (whose channel http includes sms in a file of this version)"
		}
	}
	plan, _ := p.toStored(im.cfg)
	if existing := im.target.Accounts.Plans[p.Name]; existing != nil {
		im.report.Existing.Plans++
		im.requireEqual(at, subject, exportPlan(existing), exportPlan(&plan))
	} else if added, _ := im.add(at, raftstate.ImportObject{Plan: &plan}); added {
		im.report.Added.Plans++
	}
}

func (im *importer) addPlatform(at location, p Platform) {
	platform := p.toStored()
	if existing, err := im.target.Accounts.Platform(platform.Name()); err == nil {
		im.report.Existing.Platforms++
		im.requireEqual(at, "platform "+platform.Name(),
			exportPlatform(existing), exportPlatform(platform))
	} else if added, _ := im.add(at, raftstate.ImportObject{Platform: &platform}); added {
		im.report.Added.Platforms++
		im.newPrefixes = append(im.newPrefixes, p.Prefix)
	}
}

func (im *importer) addDeletedAccount(at location, deleted DeletedAccount) {
	id := deleted.toStored()
	im.add(at, raftstate.ImportObject{DeletedAccount: new(deleted.SigningSecret.toStored(id))})
	if im.target.Accounts.AccountsByID.Get(id) != nil {
		im.reportDifference(at, "account "+deleted.ID,
			"kept, although the file lists it as deleted")
	}
}

// chooseAccountID returns the ID that the account has or gets in the cluster. The result ok is
// false if the account must not be imported.
func (im *importer) chooseAccountID(at location, a Account) (id message.AccountID, ok bool) {
	accounts, exportedID := im.target.Accounts, a.Identity.toStored()
	_, wasDeleted := im.findRemoval(fence.KindAccount, string(exportedID), a.CreatedAt)
	if wasDeleted && accounts.AccountsByID.Get(exportedID) == nil {
		im.addDeletedAccount(at, DeletedAccount{a.Identity, a.SigningSecret})
	}
	id = accounts.CurrentAccountID(exportedID.Name())
	existing := accounts.AccountsByID.Get(id)
	switch isDeleted := accounts.DeletedAccountSecrets.Get(exportedID) != nil; {
	case isDeleted && !im.recreateDeleted:
		im.skippedAccounts = append(im.skippedAccounts, a.ID)
		im.reportDifference(at, "account "+a.ID, "not imported, because it was deleted")
	case existing != nil && ((!isDeleted && id != exportedID) ||
		!im.isSameAccount(exportAccount(existing), a)):
		im.errors.add(at, "has the name of a different account in this cluster: delete that "+
			"account, or rename or remove the one in the file")
	case !isDeleted && id != exportedID:
		im.errors.add(at.field("generation"), "needs all earlier generations in deleted_accounts")
	default:
		return id, true
	}
	return "", false
}

// isSameAccount reports whether two accounts with the same name have a common origin. If two
// clusters create an account in the same millisecond, the secrets tell the accounts apart.
func (im *importer) isSameAccount(existing, imported Account) bool {
	a, b := existing.SigningSecret, imported.SigningSecret
	current, _ := im.keyring.Decrypt(a.Current)
	return existing.CreatedAt.Equal(imported.CreatedAt) &&
		(!a.RotatedAt.Equal(b.RotatedAt) || current == string(b.Current))
}

func (im *importer) addAccount(at location, a Account, platformsInFile []Platform) {
	id, ok := im.chooseAccountID(at, a)
	if !ok {
		return
	}

	stored := a.toStored(id)
	switch added, ok := im.add(at, raftstate.ImportObject{Account: stored}); {
	case !ok:
		return
	case added:
		im.report.Added.Accounts++
		im.addedAccounts = append(im.addedAccounts, a.ID)
		platform, found := im.target.Accounts.PlatformOf(id.Name())
		isSame := func(p Platform) bool { return p.Prefix == platform.AccountPrefix }
		if found && !slices.ContainsFunc(platformsInFile, isSame) {
			im.joiningAccounts = append(im.joiningAccounts, a.ID)
		}
	default:
		im.report.Existing.Accounts++
		existing := im.target.Accounts.AccountsByID.Get(id)
		im.reportIfChanged(at, "account "+a.ID, exportAccount(existing), exportAccount(stored))
	}

	for i, u := range a.QuotaUsage {
		im.add(at.element("quota_usage", i), raftstate.ImportObject{QuotaUsage: u.toStored(id)})
	}
	for i, e := range a.Endpoints {
		im.addEndpoint(at.element("endpoints", i), e, id)
	}
	im.addKeys(at, "keys", a.Keys, id)
}

func (im *importer) addEndpoint(at location, e Endpoint, owner message.AccountID) {
	const deleted = "not imported, because it was deleted"
	object, stored := "endpoint "+e.ID, e.toStored(owner)
	existing := im.target.Endpoints.ByID.Get(e.ID)
	change := im.journal[changeID(fence.KindEndpoint, e.ID)]
	if existing == nil && change.Account == string(owner) {
		if change.Removed {
			im.reportDifference(at, object, deleted)
			return
		}
		if change.Version > e.Version {
			stored.Version, e.Outdated = change.Version, true
		}
	}

	added, ok := im.add(at, raftstate.ImportObject{Endpoint: stored, IsOutdated: e.Outdated})
	switch {
	case !ok:
	case added:
		im.report.Added.Endpoints++
		if _, isPaused := im.target.Conflicts[changeID(fence.KindEndpoint, e.ID)]; isPaused {
			im.reportDifference(at, object, "imported but paused, because the file lacks a later "+
				"change; see `forebay conflict list`")
		}
	case existing == nil:
		im.reportDifference(at, object, deleted)
	default:
		im.report.Existing.Endpoints++
		im.reportIfChanged(at, object, exportEndpoint(existing), exportEndpoint(stored))
	}
}

// addKeys adds the active keys first. After many inactive keys, an older active key would look like
// one that was revoked and pruned; see account.State.ImportKey.
func (im *importer) addKeys(parent location, list string, keys []Key, owner message.AccountID) {
	now := time.Now()
	for _, wantActive := range []bool{true, false} {
		for i, k := range keys {
			if stored := k.toStored(owner); stored.IsActive(now) == wantActive {
				im.addKey(parent.element(list, i), k, owner)
			}
		}
	}
}

func (im *importer) addKey(at location, k Key, owner message.AccountID) {
	object, stored := "key "+k.ID, k.toStored(owner)
	existing, exists := im.target.Accounts.AccountsByID.Get(owner).Keys[k.ID]
	if revokedAt, found := im.findRemoval(fence.KindKey, k.ID, k.CreatedAt); found && !exists {
		stored.RevokedAt = revokedAt
	}
	switch added, ok := im.add(at, raftstate.ImportObject{Key: &stored}); {
	case !ok:
	case added:
		im.report.Added.Keys++
		if k.RevokedAt.IsZero() && !stored.RevokedAt.IsZero() {
			im.reportDifference(at, object, "imported as revoked, because it was revoked after "+
				"the export")
		}
		if owner == "" && stored.IsActive(time.Now()) {
			im.newPrefixes = append(im.newPrefixes, k.Prefix)
		}
	case !exists:
		im.reportDifference(at, object, "not imported, because it may have been revoked")
	case existing.RevokedAt.IsZero() && !k.RevokedAt.IsZero():
		im.report.Existing.Keys++
		im.reportDifference(at, object, "revoked in the file, but not in this cluster; run "+
			"`forebay key revoke KEYID`")
	default:
		im.report.Existing.Keys++
		im.reportIfChanged(at, object, exportKey(existing), exportKey(stored))
	}
}

// findRemoval looks up a key's revocation or an account's deletion in the access journal. An object
// that was created after the removal only reuses the ID of the removed object.
func (im *importer) findRemoval(kind, id string, createdAt time.Time) (at time.Time, found bool) {
	change := im.journal[changeID(kind, id)]
	return change.At.UTC(), change.Removed && !createdAt.After(change.At)
}

// requireEqual rejects a plan or platform that would mean something else in this cluster.
func (im *importer) requireEqual(at location, object string, existing, imported any) {
	if fields := im.differingFields(existing, imported); fields != "" {
		im.errors.add(at, fmt.Sprintf("differs from this cluster's %s in %s: make the two equal, "+
			"or remove the entry from the file to use the cluster's", object, fields))
	}
}

func (im *importer) reportIfChanged(at location, object string, existing, imported any) {
	if fields := im.differingFields(existing, imported); fields != "" {
		im.reportDifference(at, object, "kept with this cluster's "+fields)
	}
}

func (im *importer) reportDifference(at location, object, detail string) {
	im.report.Differences = append(im.report.Differences, Difference{object, at.account, detail})
}

// bookkeepingFields can differ between two copies of an object that behave the same.
var bookkeepingFields = strings.Fields("last_used_at version updated_at updated_by author_keys")

// differingFields returns the comma-separated names of the fields in which two exported objects
// differ. Secrets are compared by their plaintext.
func (im *importer) differingFields(existing, imported any) string {
	decrypt := json.MarshalToFunc(func(enc *jsontext.Encoder, t secret.Text) error {
		plaintext, _ := im.keyring.Decrypt(t) // a secret whose key is lost counts as different
		return enc.WriteToken(jsontext.String(plaintext))
	})
	a, b := jsonFields(existing, json.WithMarshalers(decrypt)), jsonFields(imported)
	all := maps.Clone(a)
	maps.Copy(all, b)
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(all)), func(name string) bool {
		return slices.Contains(bookkeepingFields, name) || reflect.DeepEqual(a[name], b[name])
	})
	return strings.Join(names, ", ")
}

// addedAccountsUnderOtherKeys returns the added accounts for which a platform key can act that the
// cluster has and the file lacks.
func (im *importer) addedAccountsUnderOtherKeys(f *File) (names []string) {
	var prefixes []string
	for id, k := range im.target.Accounts.AccountsByID.Get("").Keys {
		isInFile := slices.ContainsFunc(f.PlatformKeys, func(k Key) bool { return k.ID == id })
		if !isInFile && k.IsActive(time.Now()) {
			prefixes = append(prefixes, k.AccountPrefix)
		}
	}
	for _, name := range im.addedAccounts {
		if hasAnyPrefix(name, prefixes) {
			names = append(names, name)
		}
	}
	return names
}

func hasAnyPrefix(name string, prefixes []string) bool {
	return slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(name, p) })
}

// otherAccountsUnderNewPrefixes returns the accounts that are not imported from the file, but that
// an added platform or platform key covers.
func (im *importer) otherAccountsUnderNewPrefixes(f *File) (names []string) {
	isImported := map[string]bool{}
	for _, a := range f.Accounts {
		isImported[a.ID] = true
	}
	for _, name := range im.skippedAccounts {
		delete(isImported, name)
	}
	for id := range im.target.Accounts.AccountsByID.All() {
		name := id.Name().String()
		if id != "" && !isImported[name] && hasAnyPrefix(name, im.newPrefixes) {
			names = append(names, name)
		}
	}
	return names
}

// warn adds a warning about the given accounts, if there are any.
func (im *importer) warn(accounts []string, text string) {
	if len(accounts) > 0 {
		im.report.Warnings = append(im.report.Warnings, text+": "+abbreviate(accounts)+".")
	}
}

// abbreviate lists the first few names, and counts the others.
func abbreviate(names []string) string {
	const maxListed = 10
	if len(names) <= maxListed {
		return strings.Join(names, ", ")
	}
	return fmt.Sprintf("%s and %d more", abbreviate(names[:maxListed]), len(names)-maxListed)
}
