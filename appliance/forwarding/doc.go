// Package forwarding brings a node's messages into the database by way of another node, while the first
// one can't reach the database itself and others can.
//
//	log ─► drain ─► Store ──────────────► database    as long as this node reaches it
//	                  └──► another node ──► database    while only others do
//
// # Promise
//
// The other node inserts the messages as if they were its own: it owns their deliveries, and sends
// them. When it has answered, they are in the database, and the log can forget them. If its answer
// is lost, the drain offers them again, by whichever way is open then. The database knows each
// message by its ID, so it does not matter who brings it, or how often.
//
// What the node still had to send from the database, another one takes over, as from a lost node.
// The outcomes of attempts that were under way are recorded by way of others, too, so that these
// are not made again.
//
// # Who takes the clients
//
// The node goes on accepting, and finds and lists messages by way of others. But it can't change
// them, and is slower. So load balancers are to send its clients elsewhere: see Withdrawn. That is
// never said by so many nodes that fewer than a majority would be left. If no node reaches the
// database, all stay ready.
//
//	detour.go  which way is open
//	calls.go   what is done by way of others
package forwarding
