package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/raft"
	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node/datadir"
)

func newDebug(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "debug", Short: "Inspect the data directory of a node: log, join-secret",
		Example: "  holdfast debug log --data /var/lib/holdfast --shard 1",
	}
	cmd.AddCommand(newDebugLog(c), newDebugJoinSecret(c))
	return cmd
}

func newDebugLog(c *cli.CLI) *cobra.Command {
	var data string
	var shard uint32
	var source ringSource
	cmd := &cobra.Command{
		Use:   "log",
		Short: "Print the Raft log of a shard",
		Long: `log prints the Raft log of one shard and the position up to which it was applied. It reads the data directory of a
stopped node and changes nothing. Entries after the applied position may or may not be committed.

With -o json, every line is an object. The first one has the shard, the applied position (index, term, shard time in
milliseconds) and the first and last index of the log. The others are entries: index, term, type (command, configuration,
noop or barrier) and data in base64.`,
		Example: `  holdfast debug log --data /var/lib/holdfast --shard 1
  holdfast debug log --data /var/lib/holdfast --shard 0 -o json > catalog.log     # the log of the catalog`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if c.Format == "yaml" {
				return cli.UsageErrorf("-o yaml is not supported here: use table or json")
			}

			ring, err := source.loadOffline(cmd.Context())
			if err != nil {
				return err
			}

			log, err := datadir.OpenStoredLog(data, shard, ring)
			if err != nil {
				if strings.Contains(err.Error(), "resource temporarily unavailable") || strings.Contains(err.Error(), "lock held") {
					return fmt.Errorf("data directory %s is in use: stop the node first: %w", data, err)
				}
				return err
			}

			if c.Format == "json" {
				err = printLogJSON(c, log)
			} else {
				err = printLogTable(c, log)
			}
			return errors.Join(err, log.Close())
		},
	}

	cmd.Flags().StringVar(&data, "data", "./holdfast-data", "data directory of the node")
	cmd.Flags().Uint32Var(&shard, "shard", 1, "number of the shard; 0 is the catalog")
	source.add(cmd.Flags())
	return cmd
}

func newDebugJoinSecret(c *cli.CLI) *cobra.Command {
	var data string
	var source ringSource
	cmd := &cobra.Command{
		Use:     "join-secret",
		Short:   "Print the secret that other machines need to join the cluster",
		Long:    "join-secret reads the secret from a data directory, even an encrypted one. The node may be running.",
		Example: "  holdfast debug join-secret --data /var/lib/holdfast --encryption-keys keys.json",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			ring, err := source.loadOffline(cmd.Context())
			if err != nil {
				return err
			}

			secret, err := datadir.StoredJoinSecret(data, ring)
			if err != nil {
				return err
			}

			return c.PrintValue(map[string]string{"join_secret": secret}, cli.TextTable(secret))
		},
	}

	cmd.Flags().StringVar(&data, "data", "./holdfast-data", "data directory of the node")
	source.add(cmd.Flags())
	return cmd
}

// logHeader is the first line of the JSON output. Every other line is a logEntry.
type logHeader struct {
	Shard   uint32 `json:"shard"`
	Applied struct {
		Index uint64 `json:"index"`
		Term  uint64 `json:"term"`
		Time  int64  `json:"time_ms"`
	} `json:"applied"`
	First uint64 `json:"first"`
	Last  uint64 `json:"last"`
}

type logEntry struct {
	Index uint64 `json:"index"`
	Term  uint64 `json:"term"`
	Type  string `json:"type"`
	Data  []byte `json:"data,omitempty"`
}

var logTypes = map[raft.LogType]string{
	raft.LogCommand: "command", raft.LogConfiguration: "configuration", raft.LogNoop: "noop", raft.LogBarrier: "barrier",
}

func printLogJSON(c *cli.CLI, log *datadir.StoredLog) error {
	out := json.NewEncoder(c.Stdout)
	h := logHeader{Shard: log.Group, First: log.First, Last: log.Last}
	h.Applied.Index = log.Applied.Index
	h.Applied.Term = log.Applied.Term
	h.Applied.Time = int64(log.Applied.Time)

	if err := out.Encode(h); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}

	return log.Entries(func(l *raft.Log) error {
		if err := out.Encode(logEntry{Index: l.Index, Term: l.Term, Type: logTypes[l.Type], Data: l.Data}); err != nil {
			return fmt.Errorf("write the output: %w", err)
		}
		return nil
	})
}

func printLogTable(c *cli.CLI, log *datadir.StoredLog) error {
	t := &cli.Table{Header: []string{"index", "term", "type", "time", "frames", "calls", "bytes"}}
	err := log.Entries(func(l *raft.Log) error {
		kind := logTypes[l.Type]
		at := ""
		frames := ""
		calls := ""

		if l.Type == raft.LogCommand && len(l.Data) > 0 {
			e, err := fsm.DecodeEntry(l.Data)
			if err != nil {
				return fmt.Errorf("entry %d: %w", l.Index, err)
			}

			n := 0
			for i := range e.Frames {
				n += len(e.Frames[i].Calls)
			}

			kind, at = entryNames[e.Kind], time.UnixMilli(int64(e.Time)).UTC().Format(time.RFC3339Nano)
			if e.Kind == fsm.Split {
				kind = fmt.Sprintf("split: slots %d-%d to shard %d", e.Split.At, e.Split.Whole.Last, e.Split.Child)
			}
			frames, calls = strconv.Itoa(len(e.Frames)), strconv.Itoa(n)
		}

		t.Add(strconv.FormatUint(l.Index, 10), strconv.FormatUint(l.Term, 10), kind, at, frames, calls, strconv.Itoa(len(l.Data)))
		return nil
	})
	if err != nil {
		return err
	}

	t.Add()
	t.Add(fmt.Sprintf("shard %d, applied up to entry %d of term %d, log from %d to %d", log.Group, log.Applied.Index, log.Applied.Term, log.First, log.Last))
	return c.PrintTable(t)
}

var entryNames = map[fsm.EntryKind]string{
	fsm.Commands: "commands", fsm.TermStart: "term start", fsm.Sweep: "sweep", fsm.NoopEntry: "no-op",
	fsm.Checksum: "checksum", fsm.LegacyChecksum: "old checksum", fsm.Split: "split", fsm.Skip: "skip", fsm.StartRewind: "set back",
}
