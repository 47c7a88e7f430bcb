package notifications

import (
	"fmt"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

func listSuppressions(r *page.Request) (any, error) {
	req := &pb.ListSuppressionsRequest{Address: r.Text("address"), UserId: r.Text("user"), PageSize: pageSize, PageToken: r.Get("cursor")}
	return page.Load(r, api(r).ListSuppressions, req)
}

// liftRequest returns the request for the entry that a form names. An entry that is stored in a profile is lifted by its user.
func liftRequest(r *page.Request) *pb.LiftSuppressionRequest {
	if r.Get("reason") == "legacy" {
		return &pb.LiftSuppressionRequest{UserId: r.Text("scope"), Channel: r.Get("channel"), Scope: r.Text("scope")}
	}
	return &pb.LiftSuppressionRequest{Address: r.Text("address"), Channel: r.Get("channel"), Scope: r.Text("scope")}
}

func planLift(r *page.Request) (page.Plan, error) {
	req := liftRequest(r)
	flags := []string{"--address", req.Address}
	if req.UserId != "" {
		flags = []string{"--user", req.UserId}
	}

	return page.Plan{
		Title: "Lift the suppression of " + r.Text("address"), Button: "Lift",
		Command: form.Command("notify suppression lift", append(flags, "--channel", req.Channel, "--scope", req.Scope)),
		Steps:   []string{"The address receives messages again.", "Mail to an address that has bounced or complained can harm your sender reputation."},
	}, nil
}

func lift(r *page.Request) (page.Done, error) {
	_, err := api(r).LiftSuppression(r.Context(), liftRequest(r))
	return page.Done{Message: "Lifted the suppression"}, err
}

// suppress imports the addresses of a form, which are separated by commas.
func suppress(r *page.Request) (page.Done, error) {
	req := &pb.ImportSuppressionsRequest{Scope: r.Text("scope")}
	for address := range strings.SplitSeq(r.Text("addresses"), ",") {
		req.Suppressions = append(req.Suppressions, &pb.Suppression{Address: address})
	}

	resp, err := api(r).ImportSuppressions(r.Context(), req)
	return page.Done{Message: fmt.Sprintf("Suppressed %d of %d addresses", resp.GetImported(), len(req.Suppressions))}, err
}
