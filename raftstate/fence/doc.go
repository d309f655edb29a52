// Package fence ensures that all nodes of a cluster use the same copy of the PostgreSQL database.
//
// A database can exist more than once: a standby was promoted and the old primary later came back,
// a clone was started next to the original, or a backup was restored. From then on the copies
// diverge. If nodes used several copies, or switched back to a stale one, messages would be lost or
// sent twice.
//
// The cluster therefore issues monotonically increasing epochs (fencing tokens), and the node that
// receives an epoch writes it to the current database. A copy that lacks the latest epochs is
// stale. Epochs advance by one for each millisecond during which the database is in use, so a
// copy's epoch also shows how far the copy lags. Epochs alone would detect a different copy, but
// only when the next epoch is written. If the server identifies itself (ConnectedDatabase.ID), a
// different copy is detected immediately.
//
//	the node connects to                           result
//	the current database                           used
//	another copy, while the current one is in use  rejected
//	another copy, while the current one responds   rejected by the node, after a probe
//	a copy that lags by at most MaxFailoverLag     becomes current (standby failover)
//	a copy that lags by more, or an empty database rejected without OwnershipClaim.ForceTakeover
//	the first database ever used                   becomes current
//
// The current database counts as in use until its lease expires: failover.DatabaseLease after the
// last accepted request for an epoch (a claim). One of the nodes renews the lease every
// failover.HeartbeatInterval. A renewal is a Raft entry, so even an idle cluster takes a Raft
// snapshot about once an hour.
//
// An epoch is committed in Raft before it is written to the database. A database therefore never
// has an epoch that the cluster does not know, unless the cluster itself was restored from an older
// backup. If a node crashes between the two steps, no copy has the latest epoch. Further claims are
// then rejected with ErrEpochUnconfirmed until the lease expires. In the meantime, nodes that
// already use the database keep using it. A node may also connect to the server on which the
// previous epoch was written (ConnectedDatabase.SafeToDeliver). All other nodes wait.
//
// A claim can also be committed but time out, because a disk stalls or the leader changes. The node
// then finds its claim in the state (State.LastConnectionID) and writes the epoch late, so the lease
// does not expire.
//
// An epoch must not be visible in the database before it is durable. While commits take longer than
// the lease, claims are therefore accepted only each time that the lease has expired.
//
// # Messages that may already have been sent
//
// A stale copy may list a message as pending although the message has been sent since. If an
// operator adopts such a copy, delivery is paused until the operator resumes it
// (State.DeliveryPaused). Delivery is also paused after the cluster is restored from a backup,
// because the cluster cannot know whether its database was restored too. Only a server that has run
// continuously since the last epoch was written is certainly not a restored backup
// (ConnectedDatabase.SafeToDeliver). State.PausedAt separates the messages that may have been sent
// from later messages, which are delivered during the pause, unless their account may have lost
// stops (State.PausedAccounts).
//
// # Changes that a restore of the cluster undoes
//
// The database can also be ahead of the cluster, if the cluster's state was restored from a backup.
// The nodes therefore keep an access journal in the database: the latest change to each endpoint,
// and each revocation of a key, a token or an account (AccessChange). A starting node compares the
// journal with the cluster's state. An entry that the state lacks becomes a Conflict. The cluster
// then repeats the revocation, or pauses the endpoint's deliveries until an operator resolves the
// conflict. An entry is written just after its change is committed, so the journal misses a change
// if every node stops before writing the entry, for example during a database outage.
//
// The journal also has the latest account.Permissions of each account, plan, platform and provider.
// They cause no conflicts, because the restore itself applies them, before the node can send
// anything.
package fence
