package cluster

import (
	"context"
	"fmt"
	"net/url"
	"strconv"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

// maxSteps is the maximum number of placement steps that a confirmation page lists.
const maxSteps = 20

func actions() []page.Action {
	return []page.Action{
		placementAction("node-drain", drain), placementAction("node-undrain", undrain), placementAction("node-remove", remove), placementAction("cluster-replicas", setReplicas),
		{Path: "shard-transfer", Plan: planTransfer, Do: transfer},
		{Path: "shard-split", Plan: planSplit, Do: split},
	}
}

// placementChange is the result of a call that moves replicas, such as a drain, or of a dry run of that call.
type placementChange struct {
	page.Plan
	steps   *pb.PlacementPlan
	message string
	undo    *page.Form
}

// placementAction returns an action for a placement change. Its confirmation page shows a dry run of the call.
func placementAction(path string, call func(r *page.Request, dryRun bool) (placementChange, error)) page.Action {
	return page.Action{
		Path: path,
		Plan: func(r *page.Request) (page.Plan, error) {
			c, err := call(r, true)
			c.Steps = append(c.Steps, describeSteps(c.steps.GetSteps())...)
			return c.Plan, err
		},
		Do: func(r *page.Request) (page.Done, error) {
			c, err := call(r, false)
			return page.Done{Message: c.message, Command: c.Command, Undo: c.undo, To: "moves"}, err
		},
	}
}

func describeSteps(steps []*pb.PlacementStep) (list []string) {
	if len(steps) == 0 {
		return []string{"No replica of a shard has to move."}
	}

	for _, s := range firstN(steps, maxSteps) {
		list = append(list, fmt.Sprintf("Shard %d: %s a replica on %s (%s).", s.Shard, s.Action, s.Node, s.Reason))
	}

	if len(steps) > maxSteps {
		list = append(list, fmt.Sprintf("These are the first %d of %d steps.", maxSteps, len(steps)))
	}
	return list
}

func drain(r *page.Request, dryRun bool) (c placementChange, err error) {
	name := r.Get("node")
	c.Plan = page.Plan{
		Title: "Drain " + name, Button: "Drain", Name: name, Command: page.Command("cluster", "drain", name),
		Steps: []string{"The node hands its replicas and its vote in the catalog to other nodes. A restart needs no drain."},
	}

	c.message = "Draining " + name + "."
	c.undo = &page.Form{Path: "node-undrain", Values: url.Values{"node": {name}}}
	c.steps, err = pb.NewClusterClient(r.Conn).Drain(r.Context(), &pb.DrainRequest{Node: name, DryRun: dryRun})
	return c, err
}

func undrain(r *page.Request, dryRun bool) (c placementChange, err error) {
	name := r.Get("node")
	c.Plan = page.Plan{Title: "Undrain " + name, Button: "Undrain", Command: page.Command("cluster", "undrain", name)}
	c.message = name + " takes replicas again."
	c.steps, err = pb.NewClusterClient(r.Conn).Undrain(r.Context(), &pb.UndrainRequest{Node: name, DryRun: dryRun})
	return c, err
}

func remove(r *page.Request, dryRun bool) (c placementChange, err error) {
	name := r.Get("node")
	force := r.Get("force") != ""

	c.Plan = page.Plan{
		Title: "Remove " + name, Button: "Remove", Name: name, Command: page.Command("cluster", "remove", name),
		Steps: []string{"The node leaves the cluster for good. It cannot come back with its data directory."},
	}

	if force {
		c.Command += " --force"
	}

	c.message = "Removed " + name + "."
	c.steps, err = pb.NewClusterClient(r.Conn).RemoveNode(r.Context(), &pb.RemoveNodeRequest{Node: name, Force: force, DryRun: dryRun})
	return c, err
}

func setReplicas(r *page.Request, dryRun bool) (c placementChange, err error) {
	n, err := requiredUint(r, "replicas")
	if err != nil {
		return c, err
	}

	text := fmt.Sprint(n)
	c.Plan = page.Plan{Title: "Set the replicas per shard to " + text, Button: "Set replicas", Name: text, Command: page.Command("cluster", "replicas", text)}
	c.message = "Set the replicas per shard to " + text + "."
	c.steps, err = pb.NewClusterClient(r.Conn).Configure(r.Context(), &pb.ConfigureRequest{Replicas: &n, DryRun: dryRun})
	return c, err
}

// requiredUint parses a required numeric form value. Unlike Request.Uint, it rejects an empty value, so that a missing shard is not
// mistaken for shard 0, the catalog.
func requiredUint(r *page.Request, name string) (uint32, error) {
	n, err := strconv.ParseUint(r.Get(name), 10, 32)
	if err != nil {
		return 0, page.Invalidf("%s must be a whole number, 0 or more", name)
	}
	return uint32(n), nil
}

func transferCommand(r *page.Request) string {
	return page.Command("cluster", "transfer", r.Get("shard"), r.Get("node"))
}

func planTransfer(r *page.Request) (page.Plan, error) {
	id, err := requiredUint(r, "shard")
	return page.Plan{
		Title: fmt.Sprintf("Make %s the leader of %s", r.Get("node"), shardName(id)), Button: "Transfer", Command: transferCommand(r),
		Steps: []string{
			"Requests wait while the leader hands over. No data moves.",
			"The cluster may move the leadership again to keep the nodes balanced.",
		},
	}, err
}

func transfer(r *page.Request) (page.Done, error) {
	id, err := requiredUint(r, "shard")
	if err == nil {
		_, err = pb.NewClusterClient(r.Conn).TransferLeader(r.Context(), &pb.TransferLeaderRequest{Shard: id, Node: r.Get("node")})
	}
	return page.Done{Message: fmt.Sprintf("%s leads %s.", r.Get("node"), shardName(id)), Command: transferCommand(r)}, err
}

// callSplit calls SplitShard. It passes the shard's last slot as the user saw it, so that submitting the form twice splits the
// shard only once.
func callSplit(ctx context.Context, r *page.Request, dryRun bool) (*pb.SplitShardResponse, error) {
	id, err := requiredUint(r, "shard")
	if err != nil {
		return nil, err
	}

	last, err := requiredUint(r, "last_slot")
	if err != nil {
		return nil, err
	}
	return pb.NewClusterClient(r.Conn).SplitShard(ctx, &pb.SplitShardRequest{Shard: id, LastSlot: &last, DryRun: dryRun})
}

func planSplit(r *page.Request) (page.Plan, error) {
	ctx, cancel := context.WithTimeout(r.Context(), statusTimeout)
	defer cancel()

	s, err := callSplit(ctx, r, true)
	if err != nil {
		return page.Plan{}, err
	}

	return page.Plan{
		Title: "Split " + shardName(s.Shard), Button: "Split", Name: shardName(s.Shard), Command: page.Command("cluster", "split", r.Get("shard")),
		Steps: []string{
			fmt.Sprintf("Shard %d keeps the slots %d to %d.", s.Shard, s.FirstSlot, s.SplitSlot-1),
			fmt.Sprintf("A new shard on the same nodes gets the slots %d to %d.", s.SplitSlot, s.LastSlot),
			"Shards never merge, so this cannot be undone.",
		},
	}, nil
}

func split(r *page.Request) (page.Done, error) {
	s, err := callSplit(r.Context(), r, false)
	if err != nil {
		return page.Done{}, err
	}

	verb := "is being"
	if s.Finished {
		verb = "was"
	}

	return page.Done{
		Message: fmt.Sprintf("Shard %d %s split into shards %[1]d and %[3]d.", s.Shard, verb, s.NewShard),
		Command: page.Command("cluster", "split", r.Get("shard")),
	}, nil
}
