package main

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/operations/cluster"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/recovery"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// newCluster returns the cluster command with the recover subcommand added. recover is defined here, and not in package cluster,
// because it needs the server's packages.
func newCluster(c *cli.CLI) *cobra.Command {
	cmd := cluster.New(c)
	cmd.AddCommand(newRecover(c))
	return cmd
}

func newRecover(c *cli.CLI) *cobra.Command {
	var cfg node.Config
	var source ringSource

	var report, skipFailing bool
	var confirm string
	cmd := &cobra.Command{
		Use:   "recover [REPORT...]",
		Short: "Recover the cluster from the surviving nodes after a permanent loss of quorum",
		Long: `recover rewrites the data directories of stopped nodes, so that they continue without all other nodes. Acknowledged
writes may be lost. If the other nodes or their disks can come back, start them instead.

Stop all survivors and copy their directories first. Without --confirm, recover changes nothing: it shows what each shard may
lose, and the code that confirms this plan. An interrupted recovery can be repeated.

With several survivors, write a --report on each. Then run recover on each, with all reports and the same code.
See docs/operations/recovery.md.`,
		Example: `  holdfast cluster recover --data /var/lib/holdfast
  holdfast cluster recover --data /var/lib/holdfast --confirm 5f0c1e9a77b2
  holdfast cluster recover --data /var/lib/holdfast --report > n1.json
  holdfast cluster recover --data /var/lib/holdfast n1.json n4.json`,
		Args: cobra.ArbitraryArgs,
		RunE: func(cmd *cobra.Command, files []string) error {
			if report && (confirm != "" || len(files) > 0) {
				return cli.UsageErrorf("--report only describes this node: omit --confirm and the files")
			}

			cfg.Encryption.Ring = source.loadOffline
			cfg.Types, cfg.CatalogTypes = serve.StateMachines(all.Types)
			cfg.SettingOwners = all.Types.SettingOwners()
			localReport, err := node.Report(cmd.Context(), cfg)
			if err != nil {
				return err
			}
			if report {
				return json.NewEncoder(c.Stdout).Encode(localReport)
			}

			return runRecovery(cmd.Context(), c, cfg, localReport, files, confirm, skipFailing)
		},
	}

	cmd.Flags().StringVar(&cfg.Dir, "data", "./holdfast-data", "data directory of the stopped node")
	cmd.Flags().BoolVar(&report, "report", false, "print a description of this node's replicas as JSON, for the other survivors")
	cmd.Flags().StringVar(&confirm, "confirm", "", "apply the plan with this code, and accept its losses")
	cmd.Flags().BoolVar(&skipFailing, "skip-failing", false, "skip commands that this node cannot apply, even if another survivor has a replica")
	source.add(cmd.Flags())
	return cmd
}

// runRecovery builds a recovery plan from the report files, or from localReport if there are none, and prints it. It applies the plan
// only if confirm is the plan's code.
func runRecovery(ctx context.Context, c *cli.CLI, cfg node.Config, localReport recovery.Report, files []string, confirm string, skipFailing bool) error {
	if confirm != "" && confirm == clusterid.Parse(localReport.Cluster).Plan {
		t := cli.TextTable("This plan is already applied to " + cfg.Dir + ".")
		return c.PrintValue(map[string]any{"code": confirm, "new_cluster_id": localReport.Cluster, "applied": true}, t)
	}

	reports := make([]recovery.Report, len(files))
	for i, file := range files {
		text, err := cli.ReadFile(file)
		if err != nil {
			return err
		}
		if json.Unmarshal(text, &reports[i]) != nil || reports[i].Node == "" {
			return cli.UsageErrorf("%s is not the output of holdfast cluster recover --report", file)
		}
	}

	if len(files) == 0 {
		reports = append(reports, localReport)
	}

	plan, err := recovery.NewPlan(reports)
	if err != nil {
		return err
	}

	if _, ok := plan.Report(localReport.Node); !ok {
		return cli.UsageErrorf("no report describes %s: pass the reports of all survivors, including this one", cfg.Dir)
	}

	plan.SkipFailing = skipFailing
	t := planTable(plan)

	switch confirm {
	case "":
		t.Add("Nothing was changed. To accept these losses, repeat the command on each survivor with --confirm " + plan.Code)
	case plan.Code:
		if err := node.Recover(ctx, cfg, plan); err != nil {
			return err
		}
		for _, skipped := range plan.Skipped {
			t.Add("Skipped what could not be applied in " + skipped)
		}
		t.Add("Recovered " + cfg.Dir + ". Start the survivors when all are recovered, then add new nodes.")
	default:
		return cli.UsageErrorf("--confirm %s is not the code of this plan: pass the same reports on all survivors, or omit --confirm to see the plan", confirm)
	}

	return c.PrintValue(struct {
		*recovery.Plan
		Applied bool `json:"applied"`
	}{plan, confirm != ""}, t)
}

func planTable(p *recovery.Plan) *cli.Table {
	t := &cli.Table{Header: []string{"shard", "voters left", "continues on", "last entry", "may lose"}}
	for _, g := range p.Groups {
		name := fmt.Sprint(g.ID)
		voters := fmt.Sprintf("%d of %d", g.Surviving, g.Voters)
		loss := string(g.Loss)
		if g.ID == 0 {
			name = "catalog"
		}

		switch g.Loss {
		case recovery.LossRecent:
			loss = "writes since " + g.LastTime.Format("2006-01-02 15:04:05 MST")
		case recovery.LossAll:
			voters = "0"
			loss = "EVERYTHING: it starts empty"
		case recovery.LossNone:
		}
		t.Add(name, voters, g.Name, fmt.Sprint(g.LastIndex), loss)
	}

	t.Add()
	t.Add("Survivors: " + strings.Join(p.Survivors, ", "))
	t.Add("Removed for good: " + strings.Join(p.Removed, ", "))
	if p.PreviousLevel != 0 {
		t.Add(fmt.Sprintf("This makes the upgrade final: the feature level rises from %d to %d. To keep the option to roll back, recover with the old version.", p.PreviousLevel, fsm.Level))
	}
	return t
}
