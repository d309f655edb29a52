package recovery

import (
	"context"
	"fmt"

	"forebay/appliance/config"
	"forebay/raftstate"
)

// RecoverCluster makes this node a group of its own, after the other nodes are lost for good: see
// raftstate.Recover. Its appliance must be stopped. The next start takes the accounts that are
// there, even if they had once come further.
func RecoverCluster(ctx context.Context, c config.Config) (lostNodes []uint16, err error) {
	i, err := openInventory(c)
	if err != nil {
		return nil, err
	}
	defer i.Close()
	raftConfig := c.RaftConfig()
	raftConfig.Fatal = func(error) {} // nothing runs that could
	if lostNodes, err = raftstate.Recover(ctx, raftConfig); err == nil {
		err = i.allowNextStart(ctx, partRaft)
	}
	return lostNodes, err
}

// checkAccountsExistElsewhere returns an error if the accounts of this node would be lost, should it begin anew
// without them. from says where it gets them instead.
func (i *inventory) checkAccountsExistElsewhere(ctx context.Context) (source string, err error) {
	node, err := raftstate.FindStateSource(ctx, i.cfg.RaftConfig())
	switch {
	case err != nil:
		return "", fmt.Errorf("refused, as accounts would be lost: %w. Nothing was changed. "+
			"To give them up all the same, add --yes-lose-accounts", err)
	case node != 0:
		source = fmt.Sprintf("those that node %d has", node)
	}
	return source, nil
}

// hasPeers reports whether other nodes have the accounts, too.
func hasPeers(c config.Config) bool {
	for node := range c.Cluster.Peers {
		if node != c.NodeID {
			return true
		}
	}
	return false
}
