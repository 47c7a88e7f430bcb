package links

import (
	"cmp"
	"fmt"
	"os"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/links/linkfile"
)

func newExport(c *cli.CLI) *cobra.Command {
	req := &pb.SearchRequest{PageSize: 1000}
	var format string
	cmd := &cobra.Command{
		Use: "export [FILE]", Short: "Write links as CSV or JSON, with all settings and the hashes of passwords",
		Example: "  holdfast link export links.csv\n  holdfast link export --user ann --format json",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			file := fileOf(args)
			write := linkfile.WriteCSV

			switch format := cmp.Or(format, extension(file), c.Format); format {
			case "csv", "table":
			case "json":
				write = linkfile.WriteJSON
			default:
				return cli.UsageErrorf("cannot export as %q: use --format csv or --format json", format)
			}

			return c.Connect(cmd.Context(), func(cl *client.Client) error {
				all := cl.Links().Export(cmd.Context(), req)
				if file == "" {
					return write(c.Stdout, all)
				}

				n := 0
				progress := c.Progress("exporting", 0)
				counted := func(yield func(*pb.CreateRequest, error) bool) {
					all(func(l *pb.CreateRequest, err error) bool {
						n++
						progress.Add(1)
						return yield(l, err)
					})
				}

				err := replaceFile(file, func(w *os.File) error { return write(w, counted) })
				progress.Done()
				if err != nil {
					return err
				}
				return c.PrintValue(map[string]int{"exported": n}, cli.TextTable(fmt.Sprintf("exported %d to %s", n, file)))
			})
		},
	}

	cmd.Flags().StringVar(&format, "format", "", "csv or json (default: the extension of FILE, or csv)")
	cli.AddFlags(cmd, req, filterFlags)
	return cmd
}

// replaceFile is like cli.ReplaceFile, but rejects anything other than a regular file.
func replaceFile(name string, write func(*os.File) error) error {
	if info, err := os.Lstat(name); err == nil && !info.Mode().IsRegular() {
		return cli.UsageErrorf("%s is not a regular file: leave it out to write to standard output", name)
	}

	return cli.ReplaceFile(name, write)
}
