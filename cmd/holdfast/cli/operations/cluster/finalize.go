package cluster

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newFinalize(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "finalize", Short: "Finalize an upgrade that is held by --hold-upgrade",
		Long: `finalize raises the cluster's feature level to that of the new version, which turns on its new features. All nodes must
be up and run that version. This cannot be undone: afterwards, the previous version cannot start on the data.`,
		Example: "  holdfast cluster finalize", Args: cobra.NoArgs,
		RunE: operationRunE(c, func(ctx context.Context, o *operation, _ []string) error { return o.finalize(ctx) }),
	}
}

func (o *operation) finalize(ctx context.Context) error {
	resp, err := callWithTimeout(ctx, o.cluster.FinalizeUpgrade, &pb.FinalizeUpgradeRequest{})
	if err != nil {
		return err
	}

	if resp.PreviousLevel == resp.Level {
		return o.Print(resp, cli.TextTable(fmt.Sprintf("the cluster already has feature level %d", resp.Level)))
	}
	return o.Print(resp, cli.TextTable(fmt.Sprintf("the upgrade is final: the feature level has risen from %d to %d", resp.PreviousLevel, resp.Level)))
}
