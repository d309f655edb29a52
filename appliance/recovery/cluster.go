package recovery

import (
	"context"
	"fmt"

	"forebay/appliance/config"
	"forebay/raftstate"
)

// RecoverGroup makes this node a group of its own, after the other nodes are lost for good: see
// raftstate.Recover. Its appliance must be stopped. The next start takes the accounts that are
// there, even if they had once come further.
func RecoverGroup(ctx context.Context, c config.Config) (lost []uint16, err error) {
	i, err := openInventory(c)
	if err != nil {
		return nil, err
	}
	defer i.Close()
	group := c.RaftConfig()
	group.Fatal = func(error) {} // nothing runs that could
	if lost, err = raftstate.Recover(ctx, group); err == nil {
		err = i.release(ctx, partState)
	}
	return lost, err
}

// giveUpState returns an error if the accounts of this node would be lost, should it begin anew
// without them. from says where it gets them instead.
func (i *inventory) giveUpState(ctx context.Context) (from string, err error) {
	node, err := raftstate.Elsewhere(ctx, i.cfg.RaftConfig())
	switch {
	case err != nil:
		return "", fmt.Errorf("refused, as accounts would be lost: %w. Nothing was changed. "+
			"To give them up all the same, add --yes-lose-accounts", err)
	case node != 0:
		from = fmt.Sprintf("those that node %d has", node)
	}
	return from, nil
}

// inCluster reports whether other nodes have the accounts, too.
func inCluster(c config.Config) bool {
	for node := range c.Cluster.Peers {
		if node != c.NodeID {
			return true
		}
	}
	return false
}
