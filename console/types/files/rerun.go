package files

import (
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

// rerunPageSize is the number of files that one confirmation covers, which keeps the request short.
const rerunPageSize = 1000

func planRerun(r *page.Request) (page.Plan, error) {
	return page.Plan{
		Title: "Run the step " + r.Text("step") + " again", Command: form.Command("file rerun", nil, r.Get("id"), r.Text("step")), Button: "Run again",
		Steps: []string{"The file keeps the step's previous verdict until the new run has one."},
	}, nil
}

func rerunStep(r *page.Request) (page.Done, error) {
	_, err := api(r).RerunStep(r.Context(), &pb.RerunFileStepRequest{FileId: r.Get("id"), Name: r.Text("step")})
	return page.Done{Message: "Scheduled the step", To: page.URL("file", "id", r.Get("id"))}, err
}

func planSpaceRerun(r *page.Request) (page.Plan, error) {
	return page.Plan{
		Title:   "Run the step " + r.Text("step") + " again in " + r.Text("space"),
		Command: form.Command("file space rerun", nil, r.Text("space"), r.Text("step")), Button: "Run again",
		Steps: []string{
			fmt.Sprintf("The step is scheduled for up to %d files at a time, newest first. The command covers the whole space at once.", rerunPageSize),
			"Each file keeps the step's previous verdict until the new run has one.",
		},
	}, nil
}

// rerunSpaceStep schedules a step for one page of files. If there are more, it leads to a button for the next page.
func rerunSpaceStep(r *page.Request) (page.Done, error) {
	req := &pb.RerunSpaceStepRequest{Space: r.Text("space"), Name: r.Text("step"), PageSize: rerunPageSize, PageToken: r.Get("cursor")}
	resp, err := api(r).RerunSpaceStep(r.Context(), req)
	if err != nil {
		return page.Done{}, err
	}

	message := fmt.Sprintf("Scheduled the step for %d of %d files", resp.Started, resp.Examined)
	if resp.NextPageToken == "" {
		return page.Done{Message: message, To: page.URL("file-space", "space", req.Space)}, nil
	}

	next := page.URL("file-usage", "space", req.Space, "step", req.Name, "cursor", resp.NextPageToken)
	return page.Done{Message: message + ". Older files remain", To: next}, nil
}
