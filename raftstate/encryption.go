package raftstate

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// Encryption reports on and re-encrypts the secrets in the replicated state; see package secret.
type Encryption struct {
	Keyring *secret.Keyring // this node's keys
	state   *replicatedState
}

// mapSecretsOption returns the JSON option that encodes each secret.Text and secret.URL as the
// result of replace. The encoder finds the secrets by their type, so the option also covers fields
// that are added later.
func mapSecretsOption(replace func(secret.Text) (secret.Text, error)) json.Options {
	return json.WithMarshalers(json.JoinMarshalers(
		json.MarshalToFunc(func(enc *jsontext.Encoder, t secret.Text) error {
			t, err := replace(t)
			if err != nil {
				return err
			}
			return enc.WriteToken(jsontext.String(string(t)))
		}),
		json.MarshalToFunc(func(enc *jsontext.Encoder, u secret.URL) error {
			t, err := replace(u.Text())
			if err != nil {
				return err
			}
			return enc.WriteToken(jsontext.String(string(u.WithText(t))))
		}),
	))
}

// encryptionOptionFor returns the JSON option that encrypts the secrets of a command.
func (s *replicatedState) encryptionOptionFor(cmd any) json.Options {
	if _, ok := cmd.(replaceSecretsCommand); ok && len(s.keyring.KeyIDs()) > 0 {
		// Re-encryption must work after the cluster's key has been lost.
		return mapSecretsOption(s.keyring.Encrypt)
	}
	return s.encryptSecrets
}

// encryptSecret encrypts a secret of a command that this node is about to propose. It fails if the
// node cannot decrypt the cluster's own signing secret. Such a node has no keys and would store
// plaintext, or has the wrong key and would store a secret that no other node can decrypt.
func (s *replicatedState) encryptSecret(plaintext secret.Text) (secret.Text, error) {
	if plaintext == "" {
		return "", nil
	}
	if _, err := s.SigningSecret(); err != nil {
		return "", err
	}
	return s.keyring.Encrypt(plaintext)
}

func (s *replicatedState) linkSigningSecret() secret.Text {
	m := s.fsmForReads.Load()
	m.accountsMu.RLock()
	defer m.accountsMu.RUnlock()
	return m.LinkSigningSecret
}

// MissingKeyIDs returns the IDs of the keys that this node needs but lacks. It takes constant time.
// The key of the cluster's own signing secret is always needed. Any other key is reported only
// after a secret could not be decrypted; see secret.Keyring.MissingKeyIDs.
func (e *Encryption) MissingKeyIDs() []string {
	_, _ = e.state.SigningSecret() // the keyring records a failure
	return e.Keyring.MissingKeyIDs()
}

// CountSecretsByKey returns how many secrets each key has encrypted, by key ID. Secrets that are
// stored in plaintext are counted under "". The method reads the entire state.
func (e *Encryption) CountSecretsByKey() (map[string]int, error) {
	s, err := e.state.fsmForReads.Load().clone()
	if err != nil {
		return nil, err
	}
	countByKey := map[string]int{}
	count := func(t secret.Text) (secret.Text, error) {
		if t != "" {
			countByKey[t.KeyID()]++
		}
		return t, nil
	}
	if err := json.MarshalWrite(io.Discard, s, mapSecretsOption(count)); err != nil {
		return nil, fmt.Errorf("count secrets: %w", err)
	}
	return countByKey, nil
}

// replaceSecretsCommand replaces stored secrets of the listed accounts and endpoints, of all
// platforms, and the cluster's own signing secret. A secret that has changed since the command was
// built has another hash and is left alone, so the command cannot undo a concurrent change.
type replaceSecretsCommand struct {
	Accounts  []message.AccountID `json:"accounts,omitempty"` // may include deleted accounts
	Endpoints []string            `json:"endpoints,omitempty"`
	// The keys are the results of secret.Text.Hash for the secrets to replace.
	ReplacementByHash map[string]secret.Text `json:"replacements,omitempty"`
}

func (m *fsm) applyReplaceSecrets(c replaceSecretsCommand) any {
	replace := func(t secret.Text) secret.Text {
		if replacement, found := c.ReplacementByHash[t.Hash()]; found {
			return replacement
		}
		return t
	}
	m.accountsMu.Lock()
	defer m.accountsMu.Unlock()
	m.LinkSigningSecret = replace(m.LinkSigningSecret)
	for i, p := range m.Accounts.Platforms {
		m.Accounts.Platforms[i] = p.MapSecrets(replace)
	}
	for _, id := range c.Accounts {
		m.Accounts.ReplaceSecrets(id, replace)
	}
	for _, id := range c.Endpoints {
		m.Endpoints.ReplaceSecrets(id, replace)
	}
	return nil
}

// reencryptBatchSize is the number of secrets at which a replaceSecretsCommand is proposed.
// Applying the command blocks authentication (fsm.accountsMu), so each command is kept small.
const reencryptBatchSize = 200

// Reencrypt encrypts every secret with this node's first key, including the secrets of deleted
// accounts. A secret whose key is missing stays as it is. If replaceLost is true and that secret is
// a signing secret, it is replaced with a new random secret instead.
//
// The old values stay in each node's files until the node has run PurgeHistory with the returned
// Raft index. Reencrypt is safe to repeat, and to run while clients make changes.
func (e *Encryption) Reencrypt(ctx context.Context, replaceLost bool) (index uint64, err error) {
	// Commit an empty command as a barrier, so that this node's state is up to date.
	const kind = "reencrypt_secrets"
	if err := e.state.executeCommand(ctx, kind, replaceSecretsCommand{}); err != nil {
		return 0, err
	}
	s, err := e.state.fsm.clone()
	if err != nil {
		return 0, err
	}

	batch := reencryptBatch{keyring: e.Keyring, replaceLost: replaceLost}
	proposeBatch := func(minSize int) error {
		if len(batch.ReplacementByHash) < minSize {
			return nil
		}
		_, err := e.state.propose(ctx, kind, batch.replaceSecretsCommand)
		batch.replaceSecretsCommand = replaceSecretsCommand{}
		return err
	}

	batch.addSigningSecret(s.LinkSigningSecret)
	for _, p := range s.Accounts.Platforms {
		p.MapSecrets(batch.addSecret)
		p.Secret.MapSecrets(batch.addSigningSecret)
	}

	signingByAccount := map[message.AccountID]secret.Signing{}
	for id, signing := range s.Accounts.DeletedAccountSecrets.All() {
		signingByAccount[id] = *signing
	}
	for id, r := range s.Accounts.AccountsByID.All() {
		signingByAccount[id] = r.WebhookSecret
	}

	for id, signing := range signingByAccount {
		batch.needed = false
		signing.MapSecrets(batch.addSigningSecret)
		if r := s.Accounts.AccountsByID.Get(id); r != nil {
			for _, p := range r.ProviderSettings {
				batch.addSecret(p.Token)
			}
		}
		if batch.needed {
			batch.Accounts = append(batch.Accounts, id)
		}
		if err := proposeBatch(reencryptBatchSize); err != nil {
			return 0, err
		}
	}

	for id, ep := range s.Endpoints.ByID.All() {
		batch.needed = false
		ep.MapSecrets(batch.addSecret)
		ep.Secret.MapSecrets(batch.addSigningSecret)
		if batch.needed {
			batch.Endpoints = append(batch.Endpoints, id)
		}
		if err := proposeBatch(reencryptBatchSize); err != nil {
			return 0, err
		}
	}
	if err := proposeBatch(1); err != nil {
		return 0, err
	}

	// PurgeHistory keeps the last entry of the Raft log, so end with a command without secrets.
	if err := e.state.executeCommand(ctx, kind, replaceSecretsCommand{}); err != nil {
		return 0, err
	}
	return e.state.fsm.lockFreeCommandIndex.Load(), nil
}

// reencryptBatch builds a replaceSecretsCommand. The replacements are in plaintext, and are
// encrypted when the command is proposed.
type reencryptBatch struct {
	replaceSecretsCommand
	keyring     *secret.Keyring
	replaceLost bool
	needed      bool // set whenever a replacement is added
}

// addSecret adds a replacement for t if t is not encrypted with the first key. It returns t.
func (b *reencryptBatch) addSecret(t secret.Text) secret.Text {
	keyIDs := b.keyring.KeyIDs()
	if t == "" || len(keyIDs) == 0 || (t.IsEncrypted() && t.KeyID() == keyIDs[0]) {
		return t
	}
	if plaintext, err := b.keyring.Decrypt(t); err == nil {
		b.addReplacement(t, secret.Text(plaintext))
	}
	return t
}

// addSigningSecret is like addSecret, but also replaces a lost secret if b.replaceLost is set.
func (b *reencryptBatch) addSigningSecret(t secret.Text) secret.Text {
	if b.replaceLost && t.IsEncrypted() && !slices.Contains(b.keyring.KeyIDs(), t.KeyID()) {
		b.addReplacement(t, secret.GeneratePrintableSigningSecret()) // suits every signature scheme
		return t
	}
	return b.addSecret(t)
}

func (b *reencryptBatch) addReplacement(stored, plaintext secret.Text) {
	if b.ReplacementByHash == nil {
		b.ReplacementByHash = map[string]secret.Text{}
	}
	b.ReplacementByHash[stored.Hash()], b.needed = plaintext, true
}

// PurgeHistory removes everything but the current state from this node's Raft files. It waits until
// the node has applied the command at index, replaces the snapshot, truncates the Raft log, and
// rewrites the log's file. Afterward, the files contain no secret that was replaced or deleted
// before index.
func (e *Encryption) PurgeHistory(ctx context.Context, index uint64) error {
	waitCtx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	for !e.state.ready.Load() || e.state.fsm.lockFreeCommandIndex.Load() < index {
		select {
		case <-waitCtx.Done():
			return fmt.Errorf("wait for raft index %d: %w", index, ErrStateNotReady)
		case <-time.After(leaderRetryInterval):
		}
	}
	r := e.state.server
	return r.awaitFuture(ctx, r.purgeHistory)
}

func (r *raftServer) purgeHistory() error {
	r.purgeMu.Lock()
	defer r.purgeMu.Unlock()
	setTrailingLogs := func(count uint64) error {
		conf := r.raft.ReloadableConfig()
		conf.TrailingLogs = count
		return r.raft.ReloadConfig(conf)
	}
	// Keep one entry, because a follower checks the leader's next request against its last entry.
	err := setTrailingLogs(1)
	if err == nil {
		err = r.raft.Snapshot().Error()
		err = errors.Join(err, setTrailingLogs(raftConfig(r.cfg).TrailingLogs))
	}
	if err != nil {
		return fmt.Errorf("take snapshot: %w", err)
	}
	return r.watchdog.RewriteLog()
}
