package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

func newPurge(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "purge", Short: "Remove the bytes of deleted data from the disks of all nodes",
		Long: `Deleted and overwritten data stays in Raft logs and database files until they happen to be rewritten. purge makes every node
truncate its logs and rewrite its files now, for example after users were erased under the GDPR. It deletes no live data, and the
cluster keeps serving requests. It fails unless all nodes confirm, and can be repeated.

Some copies outlive an erasure: the stored results of commands for up to an hour, or a day with an idempotency key, and activity
events until their deletion is no longer pending, plus ten minutes. Purge after that time. Backups and buckets are not changed.
See docs/personal-data.md.`,
		Example: "  holdfast cluster purge", Args: cobra.NoArgs,
		RunE: operationRunE(c, func(ctx context.Context, o *operation, _ []string) error { return o.purge(ctx) }),
	}
}

func (o *operation) purge(ctx context.Context) error {
	progress, err := callWithTimeout(ctx, o.cluster.Purge, &pb.PurgeRequest{})
	if err != nil {
		return err
	}

	o.interruptedHint = "the nodes continue the purge in the background"
	if err := o.awaitPurge(ctx, progress.Nodes); err != nil {
		return err
	}

	var unconfirmed []string
	t := &cli.Table{Header: []string{"node", "purge", "detail"}}
	for _, n := range progress.Nodes {
		t.Add(n.Node, n.State, strings.ReplaceAll(n.Detail, "\n", "; "))
		if n.State != "done" {
			unconfirmed = append(unconfirmed, n.Node)
		}
	}

	if len(unconfirmed) > 0 {
		err := fmt.Errorf("deleted data may remain on %s: repeat the purge when the cluster is healthy", strings.Join(unconfirmed, ", "))
		return errors.Join(o.Print(progress, t), err)
	}

	t.Add()
	t.Add("copies of recently erased data can still be live: see holdfast cluster purge --help")
	return o.Print(progress, t)
}

// awaitPurge updates the elements of nodes until none is running. It leaves the other elements unchanged, because a node that has missed
// the request could report the success of an earlier purge.
func (o *operation) awaitPurge(ctx context.Context, nodes []*pb.NodePurge) error {
	bar := o.Progress("purging", 0)
	defer bar.Done()

	lastSeen := make(map[string]time.Time) // by node ID
	for _, n := range nodes {
		lastSeen[n.NodeId] = time.Now()
	}

	for {
		i := slices.IndexFunc(nodes, func(n *pb.NodePurge) bool { return n.State == "running" })
		if i < 0 {
			return nil
		}

		bar.SetMessage(nodes[i].Node + ": " + nodes[i].Detail)
		if err := sleep.For(ctx, pollInterval); err != nil {
			return err
		}

		latest, err := callWithTimeout(ctx, o.cluster.PurgeStatus, &pb.PurgeStatusRequest{})
		if err != nil {
			return err
		}

		for i, n := range nodes {
			if n.State != "running" {
				continue
			}

			// A busy node can miss a poll.
			j := slices.IndexFunc(latest.Nodes, func(l *pb.NodePurge) bool { return l.NodeId == n.NodeId && l.State != "unreachable" })
			switch {
			case j >= 0:
				nodes[i] = latest.Nodes[j]
				lastSeen[n.NodeId] = time.Now()
			case time.Since(lastSeen[n.NodeId]) > stallTimeout:
				n.State = "unreachable"
				n.Detail = "the node has stopped responding"
			}
		}
	}
}
