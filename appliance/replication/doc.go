// Package replication keeps a second copy of each message on another machine until the store has it.
//
// # Promise
//
// With buffer.copies: 2, a message is synced on two machines before its 202, unless the answer says
// Forebay-Copies: 1. With auto, no answer waits, and what the store has not taken within a second
// is copied then. Once two machines have a message, either of them may be lost for good: the store
// gets the message.
//
// # How it works
//
// Each node owns its log. Its Copier sends all changes of that log, deletions included, to one
// other node: the holder. There they are written to that node's log, beside its own messages
// (wal/copies.go).
//
// A Holder gives copies to the store when nobody else will: if their owner has been silent for a
// minute, or has come back without them. The store knows each message by its ID and ignores those
// that it has. So two nodes may offer the same message, and nodes need not agree on who does. While
// the store is down, such copies go to the holder's own holder, too, so that they are not on one
// machine only.
//
// # What can happen
//
//	the holder fails, is slow or full     another node becomes the holder and gets the whole log. The former one is told to
//	                                      delete its copies once it answers
//	the owner returns with its log        it goes on where it was, and gives its messages to the store itself
//	the owner returns with an older log   it doesn't know the newest messages: the holder gives them to the store
//	the owner returns without a log       the same. It learns of the copies (Former), and issues none of their numbers again
//	one of the two crashes before it has  the other may have a message that nobody was answered for. It is stored and sent
//	synced the message
//	a message is canceled                 that is certain if no former holder is left that could give the store the message as
//	                                      it was (Confirmed). Otherwise the store decides
//
// # Speed
//
// Two copies cost a second sync and a call for each 40 messages or so. If three nodes and their
// clients share two processors, 100 connections get three quarters of the rate of one copy
// (BenchmarkCopies). They got two thirds before commits had to keep the pace of the holder
// (Copier.Committing). This was tried there and left out: a protocol of our own in place of HTTP
// gives 2 %, and more than one call at a time nothing.
package replication
