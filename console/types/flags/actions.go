package flags

import (
	"cmp"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

// kill forces a flag to serve one variant. It has no confirmation step and no revision check, because in an incident it must work
// immediately, despite concurrent changes.
func kill(r *page.Request, p itemRef) (page.Done, error) {
	req := &pb.KillRequest{Project: p.Project, Env: p.Env, Key: p.Key, Variant: r.Text("variant"), Reason: r.Get("reason")}
	it, err := pb.NewFlagsClient(r.Conn).Kill(r.Context(), req)
	return page.Done{
		Message: fmt.Sprintf("Killed %s in %s.", p.Key, p.Set()), Command: p.Command("kill", "variant", req.Variant, "reason", req.Reason),
		Undo: &page.Form{Path: "flag-lift", Values: p.Fields("revision", it.GetRevision())},
	}, err
}

func planLift(_ *page.Request, p itemRef) (page.Plan, error) {
	return page.Plan{
		Title: fmt.Sprintf("Lift the kill of %s in %s", p.Key, p.Set()), Steps: []string{"The definition of the flag decides again."},
		Command: p.Command("kill --lift"), Button: "Lift the kill",
	}, nil
}

func lift(r *page.Request, p itemRef) (page.Done, error) {
	revision, err := uint32Param(r, "revision")
	if err == nil {
		_, err = pb.NewFlagsClient(r.Conn).Kill(r.Context(), &pb.KillRequest{Project: p.Project, Env: p.Env, Key: p.Key, Lift: true, Revision: &revision})
	}
	return page.Done{Message: "Lifted the kill of " + p.Key + ".", Command: p.Command("kill --lift")}, err
}

func planRevert(r *page.Request, p itemRef) (page.Plan, error) {
	to, err := uint32Param(r, "to")
	if to == 0 {
		return page.Plan{}, cmp.Or(err, page.Invalidf("the revision to go back to is missing"))
	}

	current, err := p.get(r.Context(), r, 0)
	earlier, earlierErr := p.get(r.Context(), r, to)
	return page.Plan{
		Title: fmt.Sprintf("Revert %s in %s to revision %d", p.Key, p.Set(), to), Steps: describeEffect(current), Button: "Revert",
		Before: pretty(current.GetDefinition()), After: pretty(earlier.GetDefinition()),
		Command: p.Command("revert", "to-revision", fmt.Sprint(to)), Values: p.Fields("revision", current.GetRevision()),
	}, cmp.Or(ignoreNotFound(err), earlierErr)
}

func revert(r *page.Request, p itemRef) (page.Done, error) {
	to, toErr := uint32Param(r, "to")
	revision, err := uint32Param(r, "revision")
	if err := cmp.Or(toErr, err); err != nil {
		return page.Done{}, err
	}

	c := pb.NewFlagsClient(r.Conn)
	it, err := flagOrSegment(p, c.Revert, c.RevertSegment)(r.Context(), &pb.RevertRequest{Project: p.Project, Env: p.Env, Key: p.Key, ToRevision: to, Revision: &revision})
	return writeOutcome(p, "Reverted", revision, it.GetRevision(), p.Command("revert", "to-revision", fmt.Sprint(to))), err
}

func planRemove(_ *page.Request, p itemRef) (page.Plan, error) {
	return page.Plan{
		Title: fmt.Sprintf("Delete %s in %s", p.Key, p.Set()), Command: p.Command("delete"), Button: "Delete", Name: p.Key,
		Steps: []string{
			flagOrSegment(p, "Clients get the default in their own code, which may switch the feature on.", "This fails if a rule still uses the segment."),
			"You can bring it back from its history.",
		},
	}, nil
}

func remove(r *page.Request, p itemRef) (page.Done, error) {
	c := pb.NewFlagsClient(r.Conn)
	revision, err := uint32Param(r, "revision")
	if err == nil {
		_, err = flagOrSegment(p, c.Delete, c.DeleteSegment)(r.Context(), &pb.DeleteRequest{Project: p.Project, Env: p.Env, Key: p.Key, Revision: &revision})
	}

	return page.Done{
		Message: "Deleted " + p.Key + ".", Command: p.Command("delete"), To: p.URL("flag-set", "key", ""),
		Undo: &page.Form{Path: "flag-revert", Values: p.Fields("to", revision)},
	}, err
}
