package sessions

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/timestamppb"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newWatch(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use:   "watch",
		Short: "Print session events until you press Ctrl-C",
		Long: `watch prints an event when a session is created, changes, ends or behaves suspiciously. The events of one shard are in
order. Events may be lost while a shard splits or changes its leader; watch then prints a warning on standard error. With -o json,
every event is one line.`,
		Example: `  holdfast session watch
  holdfast session watch -o json`,
		Args: cobra.NoArgs,
		RunE: c.Connected(func(ctx context.Context, cl *client.Client, _ []string) error { return watch(ctx, c, cl) }),
	}
}

// watch prints events until ctx is canceled or the output is closed.
func watch(ctx context.Context, c *cli.CLI, cl *client.Client) error {
	m, err := corepb.NewDataClient(cl.Conn()).ClusterMap(ctx, &corepb.ClusterMapRequest{})
	if err != nil {
		return err
	}

	if c.Format == "table" {
		if err := printEventLine(c.Stdout, "AT", "EVENT", "REASON", "SESSION", "SHARD", "USER"); err != nil {
			return fmt.Errorf("write the header: %w", err)
		}
	}

	followed := make(map[uint32]bool)
	lost := make(map[uint32]bool)
	for e := range cl.Sessions().Watch(ctx) {
		switch {
		case errors.Is(e.Err, client.ErrUnauthenticated), errors.Is(e.Err, client.ErrPermission):
			return e.Err
		case e.Kind == sessions.EventLost:
			lost[e.Shard] = true
			fmt.Fprintf(c.Stderr, "shard %d: event stream interrupted: %v\n", e.Shard, cli.WithExitCode(e.Err))
		case e.Kind == sessions.EventFollowed && lost[e.Shard]:
			fmt.Fprintf(c.Stderr, "shard %d: event stream restored; some events may be missing\n", e.Shard)
		case e.Kind == sessions.EventFollowed:
			if followed[e.Shard] = true; len(followed) == len(m.Shards) {
				fmt.Fprintf(c.Stderr, "watching %d shards\n", len(followed))
			}
		default:
			if err := printEvent(c, &e); err != nil {
				return fmt.Errorf("write an event: %w", err)
			}
		}
	}

	return nil
}

func printEvent(c *cli.CLI, e *sessions.Event) error {
	if c.Format == "table" {
		at := e.At.UTC().Format("2006-01-02T15:04:05.000Z")
		return printEventLine(c.Stdout, at, string(e.Kind), e.Reason, e.SessionID, formatUint(e.Shard), strconv.Quote(e.UserID))
	}

	text, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(&pb.SessionEvent{
		SessionId: e.SessionID, UserId: e.UserID, Event: string(e.Kind), Reason: e.Reason, Index: e.Index, At: timestamppb.New(e.At),
	})
	if err != nil {
		return err
	}

	all := map[string]json.RawMessage{"shard": json.RawMessage(formatUint(e.Shard))}
	if err := json.Unmarshal(text, &all); err != nil {
		return err
	}

	all["index"] = json.RawMessage(formatUint(e.Index)) // protojson encodes it as a string
	if text, err = json.Marshal(all); err != nil {
		return err
	}

	if c.Format == "json" {
		_, err = c.Stdout.Write(append(text, '\n'))
		return err
	}

	var doc bytes.Buffer
	doc.WriteString("---\n")
	if err := (&cli.CLI{Stdout: &doc, Format: "yaml"}).PrintValue(json.RawMessage(text), nil); err != nil {
		return err
	}

	_, err = c.Stdout.Write(doc.Bytes())
	return err
}

// printEventLine prints columns of fixed width, because the width of later events is not known yet.
func printEventLine(out io.Writer, at, event, reason, session, shard, user string) error {
	_, err := fmt.Fprintf(out, "%-24s  %-10s  %-16s  %-36s  %-5s  %s\n", at, event, reason, session, shard, user)
	return err
}
