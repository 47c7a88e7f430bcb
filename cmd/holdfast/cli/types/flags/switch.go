package flags

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func (s *scope) create() *cobra.Command {
	req := &pb.PutRequest{Revision: new(uint32)} // revision 0: the flag must not exist yet
	var on bool
	var description string
	var owners []string
	cmd := s.command("create KEY", "Create a boolean flag that is off; use put for other flags",
		"  holdfast flag create new-checkout\n  holdfast flag create dark-mode --on --owner web-team",
		func(ctx context.Context, c invocation) error {
			d := map[string]any{"state": "ENABLED", "variants": map[string]bool{"on": true, "off": false}, "defaultVariant": "off"}
			if on {
				d["defaultVariant"] = "on"
			}
			if description != "" {
				d["description"] = description
			}
			if len(owners) > 0 {
				d["owners"] = owners
			}

			err := s.putDefinition(ctx, c, req, d)
			if errors.Is(err, client.ErrConflict) {
				return fmt.Errorf("flag %q exists already; change it with on, off or put", req.Key)
			}
			return err
		})

	cmd.Flags().BoolVar(&on, "on", false, "switch the flag on at once")
	cmd.Flags().StringVar(&description, "description", "", "what the flag is for")
	cmd.Flags().StringSliceVar(&owners, "owner", nil, "people or teams that own the flag")
	return bindOptions(cmd, req, cli.Help{"reason": reasonHelp})
}

// putDefinition stores definition as the flag whose key is the command's first argument, and prints that flag.
func (s *scope) putDefinition(ctx context.Context, c invocation, req *pb.PutRequest, definition map[string]any) error {
	text, err := json.Marshal(definition)
	if err != nil {
		return err
	}

	req.Key = c.args[0]
	req.Definition = string(text)
	return s.printItem(c.flags.Put(ctx, scoped(s, req)))
}

func (s *scope) switchCommands() []*cobra.Command {
	return []*cobra.Command{
		s.switchCommand("on", "Make a boolean flag without targeting serve true", pb.FlagsClient.On),
		s.switchCommand("off", "Make a boolean flag without targeting serve false", pb.FlagsClient.Off),
		s.stateCommand("enable", "Undo disable", "ENABLED"),
		s.stateCommand("disable", "Make clients use the default in their code", "DISABLED"),
	}
}

// stateCommand returns a command that sets a flag's state. It reads the flag, and writes it back with a compare-and-set on its
// revision.
func (s *scope) stateCommand(name, short, state string) *cobra.Command {
	req := &pb.PutRequest{}
	return bindOptions(s.command(name+" KEY", short, "  holdfast flag "+name+" new-checkout", func(ctx context.Context, c invocation) error {
		item, err := c.flags.Get(ctx, scoped(s, &pb.GetRequest{Key: c.args[0]}))
		if err != nil {
			return err
		}

		var definition map[string]any
		d := json.NewDecoder(strings.NewReader(item.Definition))
		d.UseNumber()
		if err := d.Decode(&definition); err != nil {
			return err
		}

		definition["state"] = state
		if req.Revision == nil {
			req.Revision = &item.Revision
		}
		return s.putDefinition(ctx, c, req, definition)
	}), req, writeHelp)
}

// switchMethod is the method On or Off of the generated client.
type switchMethod func(pb.FlagsClient, context.Context, *pb.SwitchRequest, ...grpc.CallOption) (*pb.Item, error)

// switchCommand returns the command "on" or "off", which calls do.
func (s *scope) switchCommand(name, short string, do switchMethod) *cobra.Command {
	req := &pb.SwitchRequest{}
	return bindOptions(s.command(name+" KEY", short, "  holdfast flag "+name+" new-checkout", func(ctx context.Context, c invocation) error {
		req.Key = c.args[0]
		return s.printItem(do(c.flags, ctx, scoped(s, req)))
	}), req, writeHelp)
}

func (s *scope) kill() *cobra.Command {
	req := &pb.KillRequest{}
	return bindOptions(s.command("kill KEY", "Serve the off variant to all clients, whatever the definition says",
		"  holdfast flag kill new-checkout --reason outage\n  holdfast flag kill new-checkout --lift",
		func(ctx context.Context, c invocation) error {
			req.Key = c.args[0]
			return s.printItem(c.flags.Kill(ctx, scoped(s, req)))
		}), req, writeHelp, cli.Help{"variant": "variant to serve (default: the off variant)", "lift": "end the kill"})
}
