// Package forwarding writes a node's messages to the database through another node. It is used
// while the first node is cut off from the database but other nodes can still reach the database.
//
//	WAL ─► drain ─► Store ────────────────► database    while this node reaches the database
//	                  └──► another node ──► database    while only other nodes do
//
// # Guarantees
//
// The other node (the forwarder) inserts the messages as if they were its own, and is responsible
// for delivering them. Once the forwarder has responded, the messages are in the database, and can
// be removed from the WAL. If the response is lost, the drain retries the insert by whichever route
// is available then. The database identifies each message by its ID, so it does not matter which
// node inserts a message, or how often.
//
// The cut-off node may already have pending deliveries in the database. Another node takes them
// over, just as if the cut-off node had been lost. The outcomes of attempts that were in flight are
// forwarded too, so that those attempts are not repeated.
//
// # Load balancing
//
// A cut-off node continues to accept messages, and reads and lists messages through other nodes.
// But it cannot modify messages, and it is slower, so load balancers should send its clients
// elsewhere: see Store.ShouldLeaveLoadBalancer. A node withdraws from load balancing only if a
// majority of the nodes remains ready. If no node reaches the database, all nodes stay ready.
//
// # Files
//
//	store.go  choosing between the direct route and forwarding
//	rpc.go    the forwarded operations and their handlers
package forwarding
