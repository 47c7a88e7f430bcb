package limits

import (
	"context"
	"strconv"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newPolicyImport(c *cli.CLI) *cobra.Command {
	var dryRun bool
	cmd := &cobra.Command{
		Use:   "import FILE",
		Short: "Import rate limits for Envoy from a YAML file",
		Long: `import reads the configuration of one domain, in the YAML format of Envoy's reference rate limit service, and replaces
the cluster's limits for that domain. Envoy's rate_limit filter can then use the gRPC address of any node. If FILE is -,
the command reads standard input. For the files of policy export, use policy apply.`,
		Example: `  holdfast policy import edge.yaml --dry-run       # only check the file
  holdfast policy import edge.yaml`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			text, err := cli.ReadFile(args[0])
			if err != nil {
				return cli.UsageErrorf("%w", err)
			}

			req := &pb.ImportEnvoyRequest{Yaml: string(text), DryRun: dryRun}
			return cli.Call(c, cmd, pb.NewPoliciesClient, pb.PoliciesClient.ImportEnvoy, req, func(resp *pb.ImportEnvoyResponse) *cli.Table {
				t := &cli.Table{Header: []string{"domain", "rules", "imported"}}
				t.Add(resp.Domain, strconv.Itoa(int(resp.Rules)), strconv.FormatBool(!dryRun))
				return t
			})
		},
	}

	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "only check the file")
	return cmd
}

func newPolicyDomains(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "domains", Short: "List the domains imported for Envoy", Example: "  holdfast policy domains\n  holdfast policy domains -o yaml", Args: cobra.NoArgs,
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, _ []string) error {
			resp := &pb.ListEnvoyResponse{}
			for more := true; more; more = resp.NextPageToken != "" {
				page, err := pb.NewPoliciesClient(cl.Conn()).ListEnvoy(ctx, &pb.ListEnvoyRequest{PageToken: resp.NextPageToken})
				if err != nil {
					return err
				}
				resp.Domains = append(resp.Domains, page.Domains...)
				resp.NextPageToken = page.NextPageToken
			}

			total := uint32(len(resp.Domains))
			resp.Total = &total

			t := &cli.Table{Header: []string{"domain", "size", "imported", "by"}}
			for _, d := range resp.Domains {
				t.Add(d.Domain, cli.FormatBytes(float64(len(d.Yaml))), cli.FormatTime(d.UpdatedAt), d.Actor)
			}
			return c.Print(resp, t)
		}),
	}
}

func newPolicyDeleteDomain(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "delete-domain DOMAIN", Short: "Delete the limits of a domain imported for Envoy", Example: "  holdfast policy delete-domain edge",
		Method: policiesService + "DeleteEnvoy", Args: []string{"domain"},
	})
}
