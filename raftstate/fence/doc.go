// Package fence has a group of appliances keep to one copy of its database.
//
// A database may exist more than once. A standby was promoted, and later the old primary came back;
// a copy was started beside the original; a backup was restored. From then on each copy has a
// history of its own. If nodes used several of them, or went back to an older one, messages would
// be lost or sent twice.
//
// So the group gives out marks, which only rise, and who gets one writes it into the copy that the
// group follows. A copy that lacks the last marks is an older one. The mark tells how long ago it
// was parted from the others, in time during which the database was used. This is all that is
// needed; but if the server says who it is (Copy.ID), another copy is known at once, and not only
// by the next mark.
//
//	what a node finds                      what follows
//	the copy that the group follows        it is used
//	another one, while nodes use that      it is refused
//	one that lacks no more than Tolerated  the group follows it: a standby has taken over
//	one that lacks more                    it is refused until an operator decides: Claim.Told
//	an empty database, or the first one    the group follows it
//
// A mark is given out before it is written. So a database can't have a mark that the group does not
// know, unless the group itself was restored from an older backup. After a crash in between, no
// copy has the last mark, and the same happens if a leader change makes the claim time out after it
// was committed. Claims then get ErrEpochUnconfirmed until Silence is over. Nodes that use a copy go on, and
// so do nodes that find the server on which the previous mark was written (Copy.Live). Others wait.
//
// # Messages that may have been sent
//
// An older copy still has messages to send that were sent since. If an operator has the group
// follow it, nothing is sent until he releases them (State.Held). The same goes for a group that
// was itself restored. It can't know whether its database went on meanwhile, or was restored, too.
// Only a server that has run all the time since the last mark is surely no backup (Copy.Live).
package fence
