package cluster

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
)

const routeEncryptionStatus = "GET /encryption"

func (a Admin) encryptionOperations() []admin.Operation {
	return []admin.Operation{{
		Route: routeEncryptionStatus, Summary: "show which keys encrypt the stored secrets",
		MinRole: admin.RoleAdmin,
		Command: "encryption status",
		Handle:  func(req *admin.Request) (any, error) { return a.encryptionStatus(req) },
		HandleOnNode: admin.NewNodeHandler(func(
			context.Context, admin.NodeRequest,
		) (NodeKeys, error) {
			return a.localKeys(), nil
		}),
	}, {
		Route: "POST /encryption/reencrypt", Summary: "re-encrypt the stored secrets",
		MinRole: admin.RoleAdmin, LoggedFields: "replace_lost",
		Body:         access.Inputs{"replace_lost": access.AdminRole},
		Command:      "encryption reencrypt",
		Handle:       admin.WithJSONBody(a.reencrypt),
		HandleOnNode: admin.NodeHandlerWithBody(a.purgeHistory), LongRunning: true,
	}}
}

// EncryptionStatus is the response to GET /encryption and POST /encryption/reencrypt.
type EncryptionStatus struct {
	// UnencryptedSecrets counts the secrets that the current state holds in plaintext.
	UnencryptedSecrets int        `json:"unencrypted_secrets"`
	KeysInUse          []KeyInUse `json:"keys_in_use"`
	Nodes              []NodeKeys `json:"nodes"`
	NodeErrors         []string   `json:"unreachable_nodes,omitempty"`
}

// KeyInUse is an encryption key that is needed to decrypt the current state.
type KeyInUse struct {
	ID        string   `json:"key"`
	Secrets   int      `json:"secrets"`    // how many secrets the key has encrypted
	MissingOn []uint16 `json:"missing_on"` // the reachable nodes that lack the key
}

// NodeKeys lists the IDs of a node's encryption keys, in the order of encryption.key_files.
type NodeKeys struct {
	Node   uint16   `json:"node"`
	KeyIDs []string `json:"keys"` // unreadableKeyID for a file that could not be read
}

const unreadableKeyID = "unreadable"

func (a Admin) localKeys() NodeKeys {
	keys := NodeKeys{Node: a.Settings.RunningConfig().NodeID}
	for _, id := range a.RaftNode.Encryption.Keyring.KeyIDs() {
		keys.KeyIDs = append(keys.KeyIDs, cmp.Or(id, unreadableKeyID))
	}
	return keys
}

// encryptingKeyID returns the ID of the key with which the node encrypts, or "none".
func (n NodeKeys) encryptingKeyID() string {
	if len(n.KeyIDs) == 0 {
		return "none"
	}
	return n.KeyIDs[0]
}

func (a Admin) encryptionStatus(req *admin.Request) (EncryptionStatus, error) {
	status := EncryptionStatus{Nodes: []NodeKeys{a.localKeys()}}
	admin.CallOtherNodes(req.Context(), req.Nodes, admin.NodeRequest{Route: routeEncryptionStatus},
		func(keys NodeKeys, err error) {
			if err != nil {
				status.NodeErrors = append(status.NodeErrors, err.Error())
			} else {
				status.Nodes = append(status.Nodes, keys)
			}
		})
	slices.SortFunc(status.Nodes, func(x, y NodeKeys) int { return cmp.Compare(x.Node, y.Node) })
	countByKey, err := a.RaftNode.Encryption.CountSecretsByKey()
	status.UnencryptedSecrets = countByKey[""]
	delete(countByKey, "")
	for _, id := range slices.Sorted(maps.Keys(countByKey)) {
		key := KeyInUse{ID: id, Secrets: countByKey[id]}
		for _, node := range status.Nodes {
			if !slices.Contains(node.KeyIDs, id) {
				key.MissingOn = append(key.MissingOn, node.Node)
			}
		}
		status.KeysInUse = append(status.KeysInUse, key)
	}
	return status, err
}

// ReencryptRequest is the body of POST /encryption/reencrypt.
type ReencryptRequest struct {
	// ReplaceLost replaces each signing secret whose key no node has with a new random secret.
	ReplaceLost bool `json:"replace_lost,omitzero"`
}

// reencrypt encrypts all secrets with the first key, and then removes the old values from the Raft
// files of all nodes.
func (a Admin) reencrypt(req *admin.Request, body ReencryptRequest) (any, error) {
	before, err := a.encryptionStatus(req)
	if err != nil {
		return nil, err
	}
	if err := a.checkReadyToReencrypt(before, body); err != nil {
		return nil, err
	}
	index, err := a.RaftNode.Encryption.Reencrypt(req.Context(), body.ReplaceLost)
	if err != nil {
		return nil, fmt.Errorf("re-encrypt secrets: %w", err)
	}
	// Purge one node at a time, because a node's Raft log is unavailable while it is rewritten.
	purge := req.NewNodeRequest(index)
	for _, node := range before.Nodes {
		_, err := admin.CallNode[struct{}](req.Context(), req.Nodes, node.Node, purge)
		if err != nil {
			return nil, fmt.Errorf("%w: %w", problem.New(problem.Unavailable, fmt.Sprintf(
				"the secrets were re-encrypted, but the old values are still in the files of node "+
					"%d; check that node's log, then repeat the command", node.Node)), err)
		}
	}
	return a.encryptionStatus(req)
}

func (a Admin) purgeHistory(
	ctx context.Context, _ admin.NodeRequest, index uint64,
) (struct{}, error) {
	return struct{}{}, a.RaftNode.Encryption.PurgeHistory(ctx, index)
}

// checkReadyToReencrypt returns an error if re-encryption would leave a node unable to decrypt,
// would leave old values behind, or would replace secrets that a node can still decrypt.
func (a Admin) checkReadyToReencrypt(status EncryptionStatus, body ReencryptRequest) error {
	reject := func(code problem.Code, format string, args ...any) error {
		return problem.New(code, "nothing was re-encrypted: "+fmt.Sprintf(format, args...))
	}

	if len(status.NodeErrors) > 0 {
		return reject(problem.Unavailable, "all nodes must be reachable, so that they can remove "+
			"the old values (%s); start or remove the missing nodes",
			strings.Join(status.NodeErrors, "; "))
	}

	local := a.localKeys()
	for _, node := range status.Nodes {
		switch {
		case slices.Contains(node.KeyIDs, unreadableKeyID):
			return reject(problem.Invalid, "node %d cannot read a file in encryption.key_files; "+
				"restore the file or remove it from the list", node.Node)
		case node.encryptingKeyID() != local.encryptingKeyID():
			return reject(problem.Invalid, "node %d encrypts with key %s, but node %d with key "+
				"%s; put the same key first in encryption.key_files on every node",
				local.Node, local.encryptingKeyID(), node.Node, node.encryptingKeyID())
		}
	}

	for _, key := range status.KeysInUse {
		isLost := len(key.MissingOn) == len(status.Nodes)
		switch {
		case !slices.Contains(key.MissingOn, local.Node), isLost && body.ReplaceLost:
		case isLost:
			return reject(problem.Invalid, "%d secrets need key %s, which no node has; add the "+
				"key to encryption.key_files or, if the key is lost, add --replace-lost",
				key.Secrets, key.ID)
		default:
			return reject(problem.Invalid, "%d secrets need key %s, which node %d lacks; copy the "+
				"key from another node and add it to encryption.key_files",
				key.Secrets, key.ID, local.Node)
		}
	}

	return nil
}
