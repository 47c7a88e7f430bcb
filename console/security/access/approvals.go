package access

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

func listApprovals(r *page.Request) (any, error) {
	return page.Load(r, pb.NewApprovalsClient(r.Conn).ListApprovals, &pb.ListApprovalsRequest{State: r.Get("state")})
}

func showApproval(r *page.Request) (any, error) {
	id, err := r.Uint("id")
	if err != nil {
		return nil, err
	}

	a, err := page.Load(r, pb.NewApprovalsClient(r.Conn).GetApproval, &pb.ApprovalRef{Id: id})
	if err != nil {
		return nil, err
	}

	r.Title = fmt.Sprint("Request ", id)
	if a.State != "pending" && a.State != "applying" {
		r.Live = ""
	}

	lacksGrant := slices.ContainsFunc(a.Needs, func(text string) bool {
		g, err := access.ParseGrant(text)
		return err != nil || !r.Principal.Covers(g)
	})

	return struct {
		*pb.Approval
		Own, MayDecide bool
	}{a, strings.EqualFold(a.Person, r.Principal.Person) || a.Principal == r.Principal.Name, !lacksGrant}, nil
}

func approve(r *page.Request) (page.Done, error) {
	return decide(r, "approve", pb.NewApprovalsClient(r.Conn).Approve)
}

func reject(r *page.Request) (page.Done, error) {
	return decide(r, "reject", pb.NewApprovalsClient(r.Conn).Reject)
}

func decide(r *page.Request, verb string, call func(context.Context, *pb.Decision, ...grpc.CallOption) (*pb.Approval, error)) (page.Done, error) {
	id, err := r.Uint("id")
	if err != nil {
		return page.Done{}, err
	}

	a, err := call(r.Context(), &pb.Decision{Id: id, Reason: r.Get("reason")})
	return page.Done{
		Message: fmt.Sprintf("Request %d was %s.", id, a.GetState()), Command: command(r, []string{"approval", verb, r.Get("id")}, "reason"),
	}, err
}

func listProtections(r *page.Request) (any, error) {
	return page.Load(r, pb.NewApprovalsClient(r.Conn).ListProtections, &pb.ListProtectionsRequest{})
}

// protectionFromForm returns the protection that the form describes, and the equivalent command line.
func protectionFromForm(r *page.Request, verb string) (*pb.Protection, string) {
	p := &pb.Protection{Kind: r.Get("kind"), Pattern: r.Get("pattern")}
	return p, page.Command("approval", verb, p.Kind, p.Pattern)
}

func planProtect(r *page.Request) (page.Plan, error) {
	p, commandLine := protectionFromForm(r, "protect")
	return page.Plan{
		Title: "Protect " + p.Kind + " " + p.Pattern, Command: commandLine, Button: "Protect",
		Steps: []string{"Changes to these names wait until a second person approves them.", "Removing the protection also needs a second person."},
	}, nil
}

func protect(r *page.Request) (page.Done, error) {
	p, commandLine := protectionFromForm(r, "protect")
	_, err := pb.NewApprovalsClient(r.Conn).Protect(r.Context(), p)
	return page.Done{Message: "Protected " + p.Kind + " " + p.Pattern + ".", Command: commandLine}, err
}

// unprotect requests the removal of a protection. It returns no success message, because a removal always has to wait for approval.
func unprotect(r *page.Request) (page.Done, error) {
	p, commandLine := protectionFromForm(r, "unprotect")
	_, err := pb.NewApprovalsClient(r.Conn).Unprotect(r.Context(), p)
	return page.Done{Command: commandLine}, err
}
