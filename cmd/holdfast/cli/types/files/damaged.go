package files

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// newDamaged returns the "damaged" command. It follows the page tokens itself, because most pages are empty.
func newDamaged(c *cli.CLI) *cobra.Command {
	req := &pb.ListDamagedFilesRequest{}
	cmd := &cobra.Command{
		Use: "damaged SPACE", Short: "List the files whose stored content is missing or corrupt", Args: cobra.ExactArgs(1),
		Example: "  holdfast file damaged photos --full",
		RunE: c.Connected(func(ctx context.Context, cl *client.Client, args []string) error {
			req.Space = args[0]
			api := pb.NewFilesClient(cli.Retrying(cl))

			all := &pb.ListFilesResponse{}
			for {
				page, err := api.ListDamagedFiles(ctx, req)
				if err != nil {
					return fmt.Errorf("check the files of %s: %w", req.Space, err)
				}

				all.Files = append(all.Files, page.Files...)
				if page.NextPageToken == "" {
					return c.Print(all, damagedTable(all))
				}
				req.PageToken = page.NextPageToken
			}
		}),
	}

	cmd.Flags().BoolVar(&req.Full, "full", false, "verify every byte, not only the end of each object")
	return cmd
}

func damagedTable(list *pb.ListFilesResponse) *cli.Table {
	t := &cli.Table{Header: []string{"file id", "name", "size", "owner", "created at"}}
	for _, f := range list.Files {
		t.Add(f.FileId, f.Name, cli.FormatSize(f.Size), f.Owner, cli.FormatTime(f.CreatedAt))
	}
	return t
}
