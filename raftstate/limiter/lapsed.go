package limiter

import "slices"

// Lapsed lists the accounts, ascending, of which a node's lease has run out after a cluster time,
// with something that the node has not given back. A node that works and reaches its group renews a
// lease or gives it back in time.
func (s *State) Lapsed(node uint16, after int64) (accounts []string) {
	for account, a := range s.Usages {
		i, found := a.holding(node)
		if found && a.Holdings[i].Until > after && !a.Holdings[i].active(s.Now) {
			accounts = append(accounts, account)
		}
	}
	slices.Sort(accounts)
	return accounts
}
