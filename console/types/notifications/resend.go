package notifications

import (
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

// outcomes returns the values of the filter for a job's recipients.
func outcomes() []string { return []string{"pending", "sent", "failed", "skipped", "unknown"} }

func listRecipients(r *page.Request) (any, error) {
	req := &pb.ListRecipientsRequest{JobId: r.Get("id"), Outcome: r.Get("outcome"), PageSize: pageSize, PageToken: r.Get("cursor")}
	return page.Load(r, api(r).ListRecipients, req)
}

func planResend(r *page.Request) (page.Plan, error) {
	job, err := api(r).Status(r.Context(), &pb.NotificationJobRequest{JobId: r.Get("id")})
	return page.Plan{
		Title: "Resend this job of the template " + job.GetTemplateId(), Command: form.Command("notify resend", nil, r.Get("id")), Button: "Resend",
		Steps: []string{
			"Its failed deliveries start again, even if they had expired. Opt-outs and frequency caps still apply.",
			"Deliveries that were sent, have bounced or have an unknown outcome are not repeated.",
		},
	}, err
}

func resend(r *page.Request) (page.Done, error) {
	req := &pb.ResendRequest{JobId: r.Get("id")}
	var resent uint32
	for {
		resp, err := api(r).Resend(r.Context(), req)
		if err != nil {
			return page.Done{}, err
		}

		resent += resp.Resent
		if resp.NextPageToken == "" {
			return page.Done{Message: fmt.Sprintf("Recipients who get the job again: %d", resent)}, nil
		}
		req.PageToken = resp.NextPageToken
	}
}
