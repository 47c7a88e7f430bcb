// Package users implements holdfast user, which shows, exports and erases the data of one user in all data types.
package users

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/users"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/users"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/conn"
)

const typesHelp = "sessions, links, notifications, files, activity and suggest, separated by commas; or all"

// restrictedNote marks a type in which the credential reaches only some containers.
const restrictedNote = "only in the containers that your grants match"

// maxCallTime is how much longer than other calls a node may work on these.
const maxCallTime = time.Minute

// New returns the command.
func New(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "user", Short: "Show, export or erase the data of a user in all data types (GDPR)",
		Example: "  holdfast user show ann\n  holdfast user export ann > ann.jsonl\n  holdfast user erase ann --types all",
	}
	cmd.AddCommand(newShow(c), newExport(c), newErase(c))
	return cmd
}

// withUsers returns a RunE function that connects and calls run with the user id. It sets no timeout, because an export or
// a confirmation can take any time.
func withUsers(c *cli.CLI, run func(ctx context.Context, api pb.UsersClient, id string) error) func(*cobra.Command, []string) error {
	return c.Connected(func(ctx context.Context, cl *client.Client, args []string) error {
		return run(ctx, pb.NewUsersClient(cli.Retrying(cl)), args[0])
	})
}

func newShow(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "show ID", Short: "Count the records of a user", Args: cobra.ExactArgs(1),
		Example: "  holdfast user show ann\n  holdfast user show ann --types sessions,files -o json",
	}

	types := cmd.Flags().StringSlice("types", []string{string(users.All)}, typesHelp)
	cmd.RunE = withUsers(c, func(ctx context.Context, api pb.UsersClient, id string) error {
		summary, err := api.GetUser(ctx, &pb.GetUserRequest{UserId: id, Types: *types}, conn.MayTake(maxCallTime))
		if err != nil {
			return err
		}
		return c.Print(summary, summaryTable(summary))
	})
	return cmd
}

func summaryTable(summary *pb.UserSummary) *cli.Table {
	t := &cli.Table{Header: []string{"type", "records", "details"}}
	for _, typ := range summary.Types {
		var details []string
		for _, count := range typ.Counts {
			detail := fmt.Sprintf("%s: %d", count.Kind, count.Records)
			if count.Container != "" {
				detail += " in " + count.Container
			}
			details = append(details, detail)
		}

		if typ.Restricted {
			details = append(details, restrictedNote)
		}
		t.Add(typ.Type, fmt.Sprint(typ.Records), strings.Join(details, ", "))
	}
	return t
}

func newExport(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "export ID", Short: "Print the records of a user", Args: cobra.ExactArgs(1),
		Long: "Print the records of a user as JSON Lines, or as one list with -o json or -o yaml.\n" +
			"The export covers the spaces, projects and indexes that your grants match.",
		Example: "  holdfast user export ann > ann.jsonl\n  holdfast user export ann --types notifications -o json",
	}

	types := cmd.Flags().StringSlice("types", []string{string(users.All)}, typesHelp)
	cmd.RunE = withUsers(c, func(ctx context.Context, api pb.UsersClient, id string) error {
		records := conn.Pages("", func(token string) ([]*pb.UserRecord, string, error) {
			page, err := api.ExportUser(ctx, &pb.ExportUserRequest{UserId: id, Types: *types, PageToken: token}, conn.MayTake(maxCallTime))
			return page.GetRecords(), page.GetNextPageToken(), err
		})

		list := &listPrinter{CLI: c}
		for record, err := range records {
			if err != nil {
				return err
			}
			if err := list.add(record); err != nil {
				return err
			}
		}
		return list.end()
	})
	return cmd
}

// listPrinter prints a list one record at a time, so that an export of any size fits in memory.
type listPrinter struct {
	*cli.CLI
	started bool
}

func (p *listPrinter) add(record *pb.UserRecord) error {
	encoded, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(record)
	if err != nil {
		return fmt.Errorf("encode the record: %w", err)
	}

	// JSON is also YAML's flow style.
	format := "%s\n"
	switch {
	case p.Format == "yaml":
		format = "- %s\n"
	case p.Format == "json" && p.started:
		format = ",\n%s"
	case p.Format == "json":
		format = "[\n%s"
	}

	p.started = true
	_, err = fmt.Fprintf(p.Stdout, format, encoded)
	return err
}

func (p *listPrinter) end() (err error) {
	switch {
	case p.Format != "table" && !p.started:
		_, err = fmt.Fprintln(p.Stdout, "[]")
	case p.Format == "json":
		_, err = fmt.Fprintln(p.Stdout, "\n]")
	}
	return err
}

func newErase(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "erase ID --types TYPES", Short: "Erase the records of a user", Args: cobra.ExactArgs(1),
		Long: "Erase the records of a user, after showing them and asking for confirmation. This cannot be undone.\n" +
			"If the erasure is incomplete, the command fails and says what remains. It is safe to repeat.",
		Example: "  holdfast user erase ann --types all\n  holdfast user erase ann --types sessions,notifications --yes -o json",
	}

	types := cmd.Flags().StringSlice("types", nil, typesHelp+" (required)")
	yes := cmd.Flags().Bool("yes", false, "do not ask for confirmation")
	_ = cmd.MarkFlagRequired("types") // the flag exists

	cmd.RunE = withUsers(c, func(ctx context.Context, api pb.UsersClient, id string) error {
		if !*yes {
			summary, err := api.GetUser(ctx, &pb.GetUserRequest{UserId: id, Types: *types}, conn.MayTake(maxCallTime))
			if err != nil {
				return err
			}
			if err := confirm(c, cmd, id, summary); err != nil {
				return err
			}
		}

		erasure, err := api.EraseUser(ctx, &pb.EraseUserRequest{UserId: id, Types: *types}, conn.MayTake(maxCallTime))
		if err != nil {
			return err
		}

		t := &cli.Table{Header: []string{"type", "result"}}
		for _, typ := range erasure.Types {
			result := "erased"
			if typ.Restricted {
				result += " " + restrictedNote
			}
			t.Add(typ.Type, result)
		}
		return c.Print(erasure, t)
	})
	return cmd
}

// confirm shows the summary on standard error, and returns an error unless the user agrees to the erasure.
func confirm(c *cli.CLI, cmd *cobra.Command, id string, summary *pb.UserSummary) error {
	prompt := &cli.CLI{Stdout: c.Stderr}
	if err := prompt.PrintTable(summaryTable(summary)); err != nil {
		return err
	}
	fmt.Fprintf(c.Stderr, "Erase these records of %q? This cannot be undone. [y/N] ", id)

	// A read cannot be canceled, so it runs in a goroutine that ends with the process if the user interrupts the command.
	replies := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(cmd.InOrStdin()).ReadString('\n') // the end of the input means no
		replies <- strings.ToLower(strings.TrimSpace(line))
	}()

	select {
	case reply := <-replies:
		if reply == "y" || reply == "yes" {
			return nil
		}
	case <-cmd.Context().Done():
	}

	fmt.Fprintln(c.Stderr)
	return errors.New("nothing was erased: confirm with y, or add --yes")
}
