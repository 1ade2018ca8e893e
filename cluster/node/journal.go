package node

import (
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/feature"
)

// allowJournals lets the indexes use journals while every node that etcd knows, up or down, has a build that reads
// them. So an upgrade that is not complete can be undone by putting the old program back.
func (n *Node) allowJournals() {
	allowed := n.nodes.Ready() && n.nodes.Get(meta.NodeKey(n.cfg.ID)).Exists()
	for _, key := range n.nodes.Keys() {
		other, err := meta.DecodeNode(n.nodes.Get(key))
		allowed = allowed && err == nil && other.Catalog >= feature.IndexJournal.CatalogLevel()
	}
	for _, d := range n.disks {
		if d.usable() {
			d.index.AllowJournal(allowed)
		}
	}
}
