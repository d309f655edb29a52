// Package fairshare divides what is scarce, such as places or bytes, among those who ask for it:
// accounts or, as long as the account is not known, client addresses. It has two rules:
//
//   - Allows: no holder gets more than the others leave free.
//   - Line: of those who wait, the one that has least is next.
//
// A Pool applies both. Whoever has a lock and counts of its own, as the dispatcher does, uses the
// rules themselves. Those who must never wait for others have a Pool of their own.
package fairshare
